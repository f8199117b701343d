//! One diagnosed problem, and its text.

use serde::Serialize;

use crate::output::{Tone, printable};

/// Further subjects are counted, but not listed.
const MAX_SHOWN_SUBJECTS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Severity {
    /// The cache does not work, or does not follow its spec.
    Error,
    /// The cache works, but harms its clients or is at risk.
    Warning,
    /// Worth knowing, or no longer happening.
    Note,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(crate) severity: Severity,
    /// A stable, machine-readable code.
    pub(crate) code: String,
    /// Pods, addresses, keys or prefixes. Empty if the finding is about the whole cache.
    pub(crate) subjects: Vec<String>,
    pub(crate) cause: String,
    /// Empty if `cause` includes the fix, as the messages of nodes and operator do.
    pub(crate) fix: String,
}

impl Finding {
    pub(crate) fn new(severity: Severity, code: &str, cause: impl Into<String>) -> Self {
        Self { severity, code: code.to_owned(), subjects: Vec::new(), cause: cause.into(), fix: String::new() }
    }

    /// Adds a subject, unless it is empty.
    pub(crate) fn about(mut self, subject: &str) -> Self {
        self.subjects.extend((!subject.is_empty()).then(|| subject.to_owned()));
        self
    }

    pub(crate) fn fix(self, fix: impl Into<String>) -> Self {
        Self { fix: fix.into(), ..self }
    }

    pub(crate) fn text(&self) -> String {
        let label = match self.severity {
            Severity::Error => Tone::Error.paint("error"),
            Severity::Warning => Tone::Warning.paint("warning"),
            Severity::Note => Tone::Plain.paint("note"),
        };
        let subjects = match self.subjects.split_at_checked(MAX_SHOWN_SUBJECTS) {
            _ if self.subjects.is_empty() => String::new(),
            Some((shown, others @ [_, ..])) => format!(" ({} and {} more)", shown.join(", "), others.len()),
            _ => format!(" ({})", self.subjects.join(", ")),
        };
        let fix = if self.fix.is_empty() { String::new() } else { format!("  fix: {}\n", printable(&self.fix)) };
        let code = Tone::Heading.paint(&self.code);
        format!("{label}: {code}{}\n  {}\n{fix}", printable(&subjects), printable(&self.cause))
    }
}

/// Merges findings that differ only in their subject, and puts the most severe first.
pub(crate) fn prioritize(findings: Vec<Finding>) -> Vec<Finding> {
    let mut merged: Vec<Finding> = Vec::new();
    for mut finding in findings {
        match merged.iter_mut().find(|known| known.code == finding.code && known.cause == finding.cause) {
            Some(known) => {
                finding.subjects.retain(|subject| !known.subjects.contains(subject));
                known.subjects.append(&mut finding.subjects);
            }
            None => merged.push(finding),
        }
    }
    merged.sort_by_key(|finding| finding.severity);
    merged
}
