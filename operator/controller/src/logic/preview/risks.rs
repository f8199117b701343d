//! Collects the effects of a change that a reviewer must not miss.

use std::{collections::BTreeMap, time::Duration};

use crate::crd::{ChangeKind, PlannedChange};

/// The kinds of harm, the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Harm {
    DeletesData,
    BreaksClients,
    WeakensGuarantee,
}

/// Each text with how it takes effect, and the users, prefixes, tables or origins that it is about.
#[derive(Default)]
pub(super) struct Risks(BTreeMap<(Harm, String), (ChangeKind, Vec<String>)>);

/// Adds risks that take effect in one way, and are about one subject or the whole cache.
pub(super) struct Recorder<'a> {
    risks: &'a mut Risks,
    kind: ChangeKind,
    subject: Option<String>,
}

impl Risks {
    pub(super) fn of(&mut self, kind: ChangeKind) -> Recorder<'_> {
        Recorder { risks: self, kind, subject: None }
    }

    pub(super) fn delete_data(&self) -> bool {
        self.0.keys().any(|(harm, _)| *harm == Harm::DeletesData)
    }

    pub(super) fn into_changes(self) -> impl Iterator<Item = PlannedChange> {
        self.0.into_iter().map(|((harm, text), (kind, subjects))| {
            let harm = match harm {
                Harm::DeletesData => "deletes data",
                Harm::BreaksClients => "breaks clients",
                Harm::WeakensGuarantee => "weakens a guarantee",
            };
            let subjects = if subjects.is_empty() { String::new() } else { format!(" ({})", subjects.join(", ")) };
            PlannedChange { kind, message: format!("{harm}: {text}{subjects}") }
        })
    }
}

impl Recorder<'_> {
    pub(super) fn about(self, subject: impl Into<String>) -> Self {
        Self { subject: Some(subject.into()), ..self }
    }

    pub(super) fn deletes(&mut self, applies: bool, text: &str) {
        self.add(applies, Harm::DeletesData, text);
    }

    pub(super) fn breaks(&mut self, applies: bool, text: &str) {
        self.add(applies, Harm::BreaksClients, text);
    }

    pub(super) fn weakens(&mut self, applies: bool, text: &str) {
        self.add(applies, Harm::WeakensGuarantee, text);
    }

    fn add(&mut self, applies: bool, harm: Harm, text: &str) {
        if applies {
            let (_, subjects) = self.risks.0.entry((harm, text.to_owned())).or_insert((self.kind, Vec::new()));
            subjects.extend(self.subject.clone().filter(|subject| !subjects.contains(subject)));
        }
    }
}

/// A value before and after the change.
#[derive(Clone, Copy)]
pub(super) struct Diff<T> {
    pub(super) old: T,
    pub(super) new: T,
}

impl<T: Copy> Diff<T> {
    pub(super) fn map<U>(self, part: impl Fn(T) -> U) -> Diff<U> {
        Diff { old: part(self.old), new: part(self.new) }
    }

    pub(super) fn changes<U: PartialEq>(self, part: impl Fn(T) -> U) -> bool {
        part(self.new) != part(self.old)
    }

    /// Whether a value gets larger, or a condition becomes true.
    pub(super) fn rises<U: PartialOrd>(self, part: impl Fn(T) -> U) -> bool {
        part(self.new) > part(self.old)
    }

    /// Whether a value gets smaller, or a condition becomes false.
    pub(super) fn falls<U: PartialOrd>(self, part: impl Fn(T) -> U) -> bool {
        part(self.new) < part(self.old)
    }

    /// Whether a list loses an item.
    pub(super) fn loses<U: PartialEq>(self, list: impl Fn(T) -> Vec<U>) -> bool {
        let new = list(self.new);
        list(self.old).iter().any(|item| !new.contains(item))
    }

    pub(super) fn gains<U: PartialEq>(self, list: impl Fn(T) -> Vec<U>) -> bool {
        Self { old: self.new, new: self.old }.loses(list)
    }
}

/// Makes a limit comparable in which 0 stands for none.
pub(super) fn limit(value: impl Into<u64>) -> u64 {
    value.into().wrapping_sub(1)
}

/// Makes a time limit comparable in which 0 stands for none.
pub(super) fn time_limit(time: Duration) -> Duration {
    if time.is_zero() { Duration::MAX } else { time }
}
