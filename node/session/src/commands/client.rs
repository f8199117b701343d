//! `CLIENT`: names a connection, and lists and closes the connections of all nodes.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use mizuya_store::resp::{Reply, integer};
use mizuya_wire::{
    activity::printable,
    admin::{ActivityRequest, ClientFilter},
};

use super::{Answer, CommandContext, help, subcommand};

pub(super) const BAD_NAME: &str = "ERR Client names cannot contain spaces, newlines or special characters.";
/// Longest name of a client or of its library.
const MAX_LABEL: usize = 1 << 10;
/// Maximum number of ids in one `CLIENT LIST`. Each connection is compared with all of them.
const MAX_IDS: usize = 1024;

const HELP: &[&str] = &[
    "CACHING (YES|NO)",
    "    Track the keys of the next command in OPTIN mode, or don't in OPTOUT mode.",
    "GETREDIR",
    "    Return 0 if tracking is on, and -1 otherwise.",
    "GETNAME",
    "    Return the name of the current connection.",
    "ID",
    "    Return the ID of the current connection.",
    "INFO",
    "    Return information about the current client connection.",
    "KILL <ip:port> | <option> <value> [<option> <value> ...]",
    "    Close connections on all nodes. Options: ADDR, ID, LADDR, MAXAGE, SKIPME, TYPE, USER.",
    "LIST [options ...]",
    "    Return information about the client connections of all nodes. Options:",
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
    "TRACKING (ON|OFF) [BCAST] [PREFIX <prefix> [...]] [OPTIN] [OPTOUT] [NOLOOP]",
    "    Push invalidations for a client-side cache. Needs RESP3.",
    "TRACKINGINFO",
    "    Return the tracking mode of the current connection.",
];

/// CLIENT subcommand [argument ...]
pub(super) fn answer(args: &[Bytes], context: &mut CommandContext<'_>) -> Result<Answer, Reply> {
    let client = context.client;
    let reply = match &subcommand(args)[..] {
        "kill" => return kill(&args[2..], context),
        "list" => return list(&args[2..]),
        "getname" => {
            let name = client.labels.lock().name.clone();
            if name.is_empty() { Reply::Nil } else { Reply::text(&name) }
        }
        "id" => Reply::Integer(client.public_id as i64),
        "info" => Reply::Verbatim(client.line(context.backend.clock().now)),
        flag @ ("no-evict" | "no-touch") => {
            let is_on = args[2].eq_ignore_ascii_case(b"on");
            if !is_on && !args[2].eq_ignore_ascii_case(b"off") {
                return Err(syntax_error());
            }
            let switch = if flag == "no-evict" { &client.no_evict } else { &client.no_touch };
            switch.store(is_on, Ordering::Relaxed);
            Reply::OK
        }
        "setinfo" => set_info(args, context)?,
        "setname" => {
            client.labels.lock().name = label(&args[2], BAD_NAME)?;
            Reply::OK
        }
        _ => help("CLIENT", HELP),
    };
    Ok(reply.into())
}

/// Validates a client's or library's name. Fails with `error` if it has spaces or special characters.
pub(super) fn label(text: &[u8], error: &str) -> Result<String, Reply> {
    if text.len() > MAX_LABEL {
        return Err(Reply::error(format!("ERR client and library names can have at most {MAX_LABEL} bytes")));
    }
    let is_plain = text.iter().all(u8::is_ascii_graphic);
    if is_plain { Ok(String::from_utf8_lossy(text).into_owned()) } else { Err(Reply::error(error)) }
}

/// CLIENT SETINFO (LIB-NAME | LIB-VER) value
fn set_info(args: &[Bytes], context: &CommandContext<'_>) -> Result<Reply, Reply> {
    let option = String::from_utf8_lossy(&args[2]).to_ascii_lowercase();
    if option != "lib-name" && option != "lib-ver" {
        return Err(Reply::error(format!("ERR Unrecognized option '{}'", String::from_utf8_lossy(&args[2]))));
    }
    let value = label(&args[3], &format!("ERR {option} cannot contain spaces, newlines or special characters."))?;
    let library = &mut context.client.labels.lock().library;
    *(if option == "lib-name" { &mut library.0 } else { &mut library.1 }) = value;
    Ok(Reply::OK)
}

fn syntax_error() -> Reply {
    Reply::error("ERR syntax error")
}

/// Returns whether connections of this `TYPE` are subscribers, or `None` for the replication types, which match no
/// connection.
fn is_subscriber_type(name: &[u8]) -> Result<Option<bool>, Reply> {
    match &name.to_ascii_lowercase()[..] {
        b"normal" => Ok(Some(false)),
        b"pubsub" => Ok(Some(true)),
        b"master" | b"replica" | b"slave" => Ok(None),
        _ => Err(Reply::error(format!("ERR Unknown client type '{}'", printable(name, MAX_LABEL)))),
    }
}

/// CLIENT LIST [TYPE type | ID id ...]
fn list(options: &[Bytes]) -> Result<Answer, Reply> {
    let mut filter = ClientFilter::default();
    match options {
        [] => {}
        [option, name] if option.eq_ignore_ascii_case(b"type") => {
            filter.is_subscriber = is_subscriber_type(name)?;
            if filter.is_subscriber.is_none() {
                return Ok(Reply::Verbatim(String::new()).into());
            }
        }
        [option, ids @ ..] if option.eq_ignore_ascii_case(b"id") && (1..=MAX_IDS).contains(&ids.len()) => {
            let ids: Option<_> = ids.iter().map(|id| integer::parse(id)?.try_into().ok()).collect();
            filter.ids = ids.ok_or_else(|| Reply::error("ERR Invalid client ID"))?;
        }
        _ => return Err(syntax_error()),
    }
    let request = ActivityRequest { client_list: Some(filter), ..ActivityRequest::default() };
    Ok(Answer::of_all_nodes(request, |cache| {
        Reply::Verbatim(cache.nodes.into_iter().map(|node| node.client_list).collect())
    }))
}

/// CLIENT KILL address | CLIENT KILL filter value [filter value ...]
fn kill(options: &[Bytes], context: &mut CommandContext<'_>) -> Result<Answer, Reply> {
    let is_old_form = options.len() == 1;
    let filter = match options {
        [address] => Some(ClientFilter { address: Some(printable(address, MAX_LABEL)), ..ClientFilter::default() }),
        _ => kill_filter(options, context)?,
    };
    let Some(filter) = filter else { return Ok(Reply::Integer(0).into()) };
    // The caller's own connection is closed after the reply.
    let kills_caller = context.client.matches(&filter, context.backend.clock().now);
    context.is_closing |= kills_caller;
    let filter = ClientFilter { except_id: Some(context.client.public_id), ..filter };
    let request = ActivityRequest { kill_clients: Some(filter), ..ActivityRequest::default() };
    Ok(Answer::of_all_nodes(request, move |cache| {
        match cache.nodes.iter().map(|node| node.killed_clients).sum::<u64>() + u64::from(kills_caller) {
            0 if is_old_form => Reply::error("ERR No such client"),
            _ if is_old_form => Reply::OK,
            killed => Reply::Integer(killed as i64),
        }
    }))
}

/// Parses the filters of `CLIENT KILL`. Returns `None` if no connection can match.
fn kill_filter(options: &[Bytes], context: &CommandContext<'_>) -> Result<Option<ClientFilter>, Reply> {
    let (pairs, []) = options.as_chunks() else { return Err(syntax_error()) };
    let own_id = context.client.public_id;
    let mut filter = ClientFilter { except_id: Some(own_id), ..ClientFilter::default() };
    let mut can_match = true;
    for [option, value] in pairs {
        let text = printable(value, MAX_LABEL);
        let positive = |name| {
            let number = text.parse().ok().filter(|number: &u64| *number > 0);
            number.ok_or_else(|| Reply::error(format!("ERR {name} should be greater than 0")))
        };
        match &option.to_ascii_lowercase()[..] {
            b"addr" => filter.address = Some(text),
            b"id" => filter.ids = vec![positive("client-id")?],
            b"laddr" => filter.local_address = Some(text),
            b"maxage" => filter.min_age_seconds = Some(positive("maxage")?),
            b"skipme" if value.eq_ignore_ascii_case(b"yes") => filter.except_id = Some(own_id),
            b"skipme" if value.eq_ignore_ascii_case(b"no") => filter.except_id = None,
            b"type" => {
                filter.is_subscriber = is_subscriber_type(value)?;
                can_match = filter.is_subscriber.is_some();
            }
            b"user" if context.access.users().find(value).is_some() => filter.user = Some(text),
            b"user" => return Err(Reply::error(format!("ERR No such user '{text}'"))),
            _ => return Err(syntax_error()),
        }
    }
    Ok(can_match.then_some(filter))
}
