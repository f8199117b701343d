//! The grammar of log filters, in settings files and in flags.
//!
//! `tracing` reads a word that is no level as the name of a module, and logs nothing from the modules that a filter
//! doesn't name. So `warning` would turn the log off. Filters pass through here first.

/// Returns a filter such as `warning` or `mizuya=debug` in the form that `tracing` reads as intended. Modules that the
/// filter doesn't name log at `info`.
pub fn filter(text: &str) -> Result<String, String> {
    let invalid = || {
        format!(
            "'{text}' is not a valid filter; use error, warn, info, debug or trace, or add a module as in \
             info,mizuya=debug"
        )
    };
    let is_module =
        |name: &str| !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | ':'));
    let mut default = "info";
    let mut modules = Vec::new();
    for directive in text.split(',').map(str::trim).filter(|directive| !directive.is_empty()) {
        match directive.split_once('=') {
            None => default = level(directive).ok_or_else(invalid)?,
            Some((module, name)) => {
                // A crate's modules have underscores where its name has dashes.
                let module = module.trim().replace('-', "_");
                let level = level(name.trim()).filter(|_| is_module(&module)).ok_or_else(invalid)?;
                modules.push(format!(",{module}={level}"));
            }
        }
    }
    Ok(default.to_owned() + &modules.concat())
}

/// Returns the level of `tracing` for its own names, and for those of Redis' `loglevel`.
pub(crate) fn level(name: &str) -> Option<&'static str> {
    Some(match name.to_ascii_lowercase().as_str() {
        "off" | "nothing" => "off",
        "error" => "error",
        "warn" | "warning" => "warn",
        "info" | "notice" => "info",
        "debug" | "verbose" => "debug",
        "trace" => "trace",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_level_off_turns_the_log_off() {
        for (text, expected) in [
            ("warning", "warn"),
            ("notice", "info"),
            ("WARN", "warn"),
            ("", "info"),
            ("off", "off"),
            ("warn, mizuya-node = Verbose,", "warn,mizuya_node=debug"),
            ("another=debug", "info,another=debug"),
        ] {
            assert_eq!(filter(text).as_deref(), Ok(expected), "{text}");
        }
        for text in ["fatal", "mizuya", "mizuya=loud", "info mizuya=debug", "=debug"] {
            assert!(filter(text).unwrap_err().contains("not a valid filter"), "{text}");
        }
    }
}
