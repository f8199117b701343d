//! `CLIENT`: names and lists the connections of this node.

use std::{collections::BTreeSet, sync::atomic::Ordering};

use bytes::Bytes;
use mizuya_store::resp::{Reply, integer};

use super::{CommandContext, help, subcommand};

pub(super) const BAD_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";
/// Longest name of a client or of its library.
const MAX_LABEL: usize = 1 << 10;

const HELP: &[&str] = &[
    "GETNAME",
    "    Return the name of the current connection.",
    "ID",
    "    Return the ID of the current connection.",
    "INFO",
    "    Return information about the current client connection.",
    "LIST [options ...]",
    "    Return information about client connections. Options:",
    "    * TYPE (NORMAL|MASTER|REPLICA|PUBSUB)",
    "      Return clients of specified type.",
    "    * ID <id> [<id> ...]",
    "      Return clients with these ids.",
    "NO-EVICT (ON|OFF)",
    "    Close the current connection last when unread replies take too much memory.",
    "NO-TOUCH (ON|OFF)",
    "    Reads of the current connection don't protect keys from eviction, except for TOUCH.",
    "SETINFO (LIB-NAME|LIB-VER) <value>",
    "    Assign the name or version of the client library to the current connection.",
    "SETNAME <name>",
    "    Assign the name <name> to the current connection.",
];

/// CLIENT subcommand [argument ...]
pub(super) fn answer(args: &[Bytes], context: &CommandContext<'_>) -> Reply {
    let client = context.client;
    match &subcommand(args)[..] {
        "getname" => {
            let name = client.labels.lock().name.clone();
            if name.is_empty() { Reply::Nil } else { Reply::text(&name) }
        }
        "id" => Reply::Integer(client.id as i64),
        "info" => Reply::Verbatim(client.line(context.engine.clock().now)),
        "list" => list(&args[2..], context).unwrap_or_else(|error| error),
        flag @ ("no-evict" | "no-touch") => {
            let is_on = args[2].eq_ignore_ascii_case(b"on");
            if !is_on && !args[2].eq_ignore_ascii_case(b"off") {
                return Reply::error("ERR syntax error");
            }
            if flag == "no-evict" {
                client.no_evict.store(is_on, Ordering::Relaxed)
            } else {
                context.set_no_touch(is_on)
            }
            Reply::OK
        }
        "setinfo" => set_info(args, context),
        "setname" => match label(&args[2], BAD_NAME) {
            Ok(name) => {
                client.labels.lock().name = name;
                Reply::OK
            }
            Err(error) => error,
        },
        _ => help("CLIENT", HELP),
    }
}

/// The text, or `error` if it has spaces or special characters.
pub(super) fn label(text: &[u8], error: &str) -> Result<String, Reply> {
    if text.len() > MAX_LABEL {
        return Err(Reply::error(format!("ERR names of clients and libraries have at most {MAX_LABEL} bytes")));
    }
    let is_plain = text.iter().all(u8::is_ascii_graphic);
    if is_plain { Ok(String::from_utf8_lossy(text).into_owned()) } else { Err(Reply::error(error)) }
}

/// CLIENT SETINFO (LIB-NAME | LIB-VER) value
fn set_info(args: &[Bytes], context: &CommandContext<'_>) -> Reply {
    let option = String::from_utf8_lossy(&args[2]).to_ascii_lowercase();
    if option != "lib-name" && option != "lib-ver" {
        let option = String::from_utf8_lossy(&args[2]);
        return Reply::error(format!("ERR Unrecognized option '{option}'"));
    }
    match label(&args[3], &format!("ERR {option} cannot contain spaces, newlines or special characters.")) {
        Err(error) => error,
        Ok(value) => {
            let library = &mut context.client.labels.lock().library;
            *(if option == "lib-name" { &mut library.0 } else { &mut library.1 }) = value;
            Reply::OK
        }
    }
}

/// CLIENT LIST [TYPE type | ID id ...]
fn list(options: &[Bytes], context: &CommandContext<'_>) -> Result<Reply, Reply> {
    let now = context.engine.clock().now;
    let all = |which: &dyn Fn(u64) -> bool| Ok(Reply::Verbatim(context.clients.list(now, which)));
    let Some((option, rest)) = options.split_first() else { return all(&|_| true) };
    match (&option.to_ascii_lowercase()[..], rest) {
        (b"type", [kind]) => match &kind.to_ascii_lowercase()[..] {
            b"normal" => all(&|_| true),
            b"master" | b"replica" | b"slave" | b"pubsub" => all(&|_| false),
            _ => Err(Reply::error(format!("ERR Unknown client type '{}'", String::from_utf8_lossy(kind)))),
        },
        (b"id", [_, ..]) => {
            let ids: Option<BTreeSet<u64>> =
                rest.iter().map(|id| integer::parse(id).and_then(|id| id.try_into().ok())).collect();
            let ids = ids.ok_or_else(|| Reply::error("ERR Invalid client ID"))?;
            all(&|id| ids.contains(&id))
        }
        _ => Err(Reply::error("ERR syntax error")),
    }
}
