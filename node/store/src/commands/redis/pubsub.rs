//! The limits of pub/sub, and how its patterns are matched. Messages bypass the store: see `mizuya_cluster::events`.

use crate::{
    commands::{
        Args,
        call::{CommandCall, CommandResult},
        glob::Matcher,
    },
    resp::Reply,
};

pub const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// Maximum length of a channel or pattern.
pub const MAX_NAME_BYTES: usize = 4 << 10;
/// Steps that matching a pattern may take for each byte of the channel.
const STEPS_PER_BYTE: usize = 32;
/// Steps that are always allowed, so that patterns with a few classes work on short channels.
const MIN_STEPS: usize = 16 << 10;

/// Checks the sizes in `PUBLISH channel message`.
pub fn check_publish(args: &Args<'_>) -> Result<(), Reply> {
    check_name(args[1])?;
    if args[2].len() > MAX_MESSAGE_BYTES {
        return Err(Reply::error(format!(
            "ERR a message can have at most {MAX_MESSAGE_BYTES} bytes; store the data under a key, and publish the key"
        )));
    }
    Ok(())
}

pub fn check_name(name: &[u8]) -> Result<(), Reply> {
    if name.len() > MAX_NAME_BYTES {
        return Err(Reply::error(format!("ERR a channel or pattern can have at most {MAX_NAME_BYTES} bytes")));
    }
    Ok(())
}

/// `PUBLISH` and `SPUBLISH` without a cluster, as in mode `disabled`.
pub(crate) fn publish(call: &mut CommandCall<'_, '_>) -> CommandResult {
    check_publish(call.args).map(|()| Reply::Integer(0))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternMatch {
    Yes,
    No,
    /// Matching hit the step limit, which exists because every publisher pays for it (rule P4, limits of pub/sub).
    TooCostly,
}

/// Matches a subscriber's pattern in linear time, and adds the steps to `work`.
pub fn match_pattern(pattern: &[u8], channel: &[u8], work: &mut usize) -> PatternMatch {
    let max_steps = MIN_STEPS.max(STEPS_PER_BYTE * channel.len() + 2 * pattern.len());
    let mut matcher = Matcher::with_limit(pattern, max_steps);
    let is_match = matcher.matches(channel);
    let steps = matcher.work().ok();
    *work += steps.unwrap_or(max_steps);
    match steps {
        _ if is_match => PatternMatch::Yes,
        Some(_) => PatternMatch::No,
        None => PatternMatch::TooCostly,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_with_classes_matches_a_channel_with_a_hash() {
        let pattern = format!("*{}:done", "[0-9a-f]".repeat(6));
        let channel = format!("job:{}:done", "0123456789abcdef".repeat(4));
        assert_eq!(match_pattern(pattern.as_bytes(), channel.as_bytes(), &mut 0), PatternMatch::Yes);
    }
}
