//! Everything that the plugin prints goes through this module.
//!
//! Clients choose the names of keys and connections, so a name may contain escape sequences: see [`printable`].

pub(crate) mod mask;
pub(crate) mod table;
pub(crate) mod units;

use std::io::{self, ErrorKind, Write};

use anstream::{AutoStream, ColorChoice};
use anstyle::{AnsiColor, Style};
use anyhow::Result;
use clap::ValueEnum;
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Json,
    Yaml,
}

impl Format {
    pub(crate) fn encode(self, value: &impl Serialize) -> Result<String> {
        match self {
            Self::Yaml => Ok(serde_yaml_ng::to_string(value)?),
            Self::Json => {
                // JSON itself escapes only the control characters below the space.
                let escape = |c: char| if c > ' ' && is_unsafe(c) { format!("\\u{:04x}", c as u32) } else { c.into() };
                Ok(serde_json::to_string_pretty(value)?.chars().map(escape).collect::<String>() + "\n")
            }
        }
    }
}

/// The meaning of a text's colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    Plain,
    Heading,
    Good,
    Warning,
    Error,
}

impl Tone {
    /// Adds escape sequences, if the output [has colours](has_colours).
    pub(crate) fn paint(self, text: &str) -> String {
        let style = match self {
            _ if !has_colours() => Style::new(),
            Self::Plain => Style::new(),
            Self::Heading => Style::new().bold(),
            Self::Good => AnsiColor::Green.on_default(),
            Self::Warning => AnsiColor::Yellow.on_default(),
            Self::Error => AnsiColor::Red.on_default().bold(),
        };
        format!("{style}{}{style:#}", printable(text))
    }
}

/// Prints a verb's result: as `text` for people, unless `--output` asks for a format.
pub(crate) fn print<T: Serialize>(format: Option<Format>, value: &T, text: impl FnOnce(&T) -> String) -> Result<()> {
    write(&if let Some(format) = format { format.encode(value)? } else { text(value) })
}

/// Whether standard output is a terminal, and `NO_COLOR` is unset.
fn has_colours() -> bool {
    AutoStream::choice(&io::stdout()) != ColorChoice::Never
}

/// Writes to standard output. Removes nothing, because that could undo the quoting of text that a program reads.
/// Ignores a broken pipe, such as from `head`.
pub(crate) fn write(text: &str) -> Result<()> {
    let choice = if has_colours() { ColorChoice::Always } else { ColorChoice::AlwaysAnsi };
    match AutoStream::new(io::stdout(), choice).write_all(text.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Escapes the characters that a terminal would interpret.
pub(crate) fn printable(text: &str) -> String {
    text.chars().map(|c| if is_unsafe(c) { c.escape_default().to_string() } else { c.into() }).collect()
}

/// Control characters, and those that change the direction of text.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Joins an error and its causes into one line, without the repetitions and debug output of libraries.
pub(crate) fn error_line(error: &anyhow::Error) -> String {
    let mut line = String::new();
    for cause in error.chain() {
        let separator = if line.is_empty() { "" } else { ": " };
        if let Some(kube::Error::Api(status)) = cause.downcast_ref() {
            line = format!("{line}{separator}{}", status.message);
            break;
        }
        let text = match cause.downcast_ref() {
            Some(kube::Error::Service(_) | kube::Error::HyperError(_)) => "cannot reach the API server".to_owned(),
            _ => cause.to_string(),
        };
        if !line.contains(&text) {
            line = format!("{line}{separator}{text}");
        }
    }
    printable(&without_login(&line).split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Removes the user and password of a URL, such as one that a usage error quotes.
fn without_login(text: &str) -> String {
    let parts = text.split_once("://").and_then(|(before, rest)| Some((before, rest.rsplit_once('@')?.1)));
    parts.map_or_else(|| text.to_owned(), |(before, after)| format!("{before}://…@{after}"))
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn no_format_passes_control_characters_to_the_terminal() {
        let name = "é\x1b[2J\u{9b}\x7f\r";
        assert_eq!(printable(name), r"é\u{1b}[2J\u{9b}\u{7f}\r");
        assert_eq!(printable("a\u{202e}b"), r"a\u{202e}b");
        for format in [Format::Json, Format::Yaml] {
            let text = format.encode(&name).unwrap();
            assert!(!text.trim_end().contains(char::is_control), "{text:?}");
            assert_eq!(serde_yaml_ng::from_str::<String>(&text).unwrap(), name);
        }
    }

    #[test]
    fn an_error_is_one_line_without_repetitions() {
        let error = anyhow!("refused").context("connect:\n  refused").context("cannot read");
        assert_eq!(error_line(&error), "cannot read: connect: refused");
    }

    #[test]
    fn an_error_shows_no_password_of_a_url() {
        let error = anyhow!("unexpected argument 'redis://app:p@ss/ word@host:6379' found");
        assert_eq!(error_line(&error), "unexpected argument 'redis://…@host:6379' found");
    }
}
