//! The log: text for people on a terminal, JSON elsewhere.

use std::io::IsTerminal;

use tracing_subscriber::{EnvFilter, Layer, Registry, fmt, layer::SubscriberExt, reload, util::SubscriberInitExt};

/// Format of the lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// Text on a terminal, JSON elsewhere.
    #[default]
    Auto,
    Text,
    /// One JSON object per line.
    Json,
}

/// Which messages are logged. It can be changed while the program runs.
pub struct LogFilter {
    /// As in the settings file.
    current: String,
    handle: reload::Handle<EnvFilter, Registry>,
}

impl LogFilter {
    /// Replaces the filter with one that the settings have checked.
    pub(crate) fn set(&mut self, filter: &str) {
        if self.current == filter {
            return;
        }
        filter.clone_into(&mut self.current);
        match self.handle.reload(parse(filter)) {
            Ok(()) => tracing::info!(filter, "changed the log filter"),
            Err(error) => tracing::warn!(%error, filter, "cannot change the log filter"),
        }
    }
}

/// Parses a filter that has passed `Settings::check`.
fn parse(filter: &str) -> EnvFilter {
    EnvFilter::new(mizuya_settings::log::filter(filter).as_deref().unwrap_or("info"))
}

/// Starts the log with a filter such as `info` or `mizuya_node=debug`.
pub fn start(filter: &str, format: Format) -> LogFilter {
    let terminal = std::io::stderr().is_terminal();
    let text = match format {
        Format::Auto => terminal,
        Format::Text => true,
        Format::Json => false,
    };
    let (reloadable, handle) = reload::Layer::new(parse(filter));
    // The log may be on a full disk. Reporting that error on stderr would fail too, and end the thread.
    let log = fmt::layer().with_writer(std::io::stderr).with_ansi(terminal).log_internal_errors(false);
    let log = if text { log.boxed() } else { log.json().flatten_event(true).boxed() };
    // `try_init` fails when a program that embeds the node has started its own log, which stays.
    let _ = Registry::default().with(reloadable).with(log).try_init();
    LogFilter { current: filter.to_owned(), handle }
}
