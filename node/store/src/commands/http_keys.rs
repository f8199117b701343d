//! Protects the keys of the HTTP cache. A client that could write them could serve any content as the origin's.

use super::{
    Args,
    command_table::{Command, CommandId},
};
use crate::{resp::Reply, rules::Rules};

/// Refuses a command of a client or script that changes a key of the HTTP cache other than by removing the key.
///
/// Applies in every database, because `MOVE` and `COPY` cross databases.
pub fn check_client_command(command: &Command, args: &Args<'_>, rules: &Rules) -> Result<(), Reply> {
    if !rules.has_origins() {
        return Ok(());
    }
    // `FETCH` would take the lease that HTTP requests wait for.
    let mut changed = command.key_accesses(args).filter(|(_, access)| access.writes || command.id == CommandId::Fetch);
    if !changed.any(|(key, _)| rules.is_http_cache_key(key)) {
        return Ok(());
    }
    match command.id {
        // Each command of a script is checked when the script calls it.
        CommandId::Del
        | CommandId::Delex
        | CommandId::DmDel
        | CommandId::Getdel
        | CommandId::Invalidate
        | CommandId::Unlink
        | CommandId::Eval
        | CommandId::Evalsha => Ok(()),
        _ => Err(Reply::error(
            "ERR this key belongs to the HTTP cache (see 'origins'); clients can only read, delete or invalidate it",
        )),
    }
}
