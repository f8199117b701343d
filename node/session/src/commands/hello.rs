//! `HELLO` and `AUTH`.

use bytes::Bytes;
use mizuya_store::resp::{Protocol, Reply, integer};

use super::{CommandContext, REDIS_VERSION, client};
use crate::access::{DEFAULT_USER, Refusal};

impl CommandContext<'_> {
    /// Logs in, and records a failure in `ACL LOG`. `name` is `None` for `AUTH password`.
    fn authenticate(&mut self, name: Option<&[u8]>, password: &[u8]) -> Result<(), Reply> {
        let result = match name {
            Some(name) => self.login.authenticate(self.access, name, password),
            None => self.login.authenticate_default(self.access, password),
        };
        if result.is_err() {
            let now = self.backend.clock().now;
            let user = name.unwrap_or(DEFAULT_USER.as_bytes());
            self.access.denials.add("auth", b"AUTH", user, self.client.line(now), now);
        }
        self.show_user();
        result
    }

    /// Updates the user that `CLIENT LIST` shows.
    pub(super) fn show_user(&self) {
        self.client.labels.lock().user = self.login.authenticated_as().map(Box::from);
    }
}

/// AUTH [user] password
pub(super) fn auth(args: &[Bytes], context: &mut CommandContext<'_>) -> Reply {
    let result = match args {
        [_, password] => context.authenticate(None, password),
        [_, user, password] => context.authenticate(Some(user), password),
        _ => Err(Reply::error("ERR syntax error")),
    };
    result.err().unwrap_or(Reply::OK)
}

/// HELLO [version [AUTH user password] [SETNAME name]]
pub(super) fn hello(args: &[Bytes], context: &mut CommandContext<'_>) -> Result<Reply, Reply> {
    let (protocol, name) = options(&args[1..], context)?;
    if !context.login.is_authenticated() {
        return Err(Refusal::NotAuthenticated.reply_to("hello"));
    }
    if let Some(name) = name {
        context.client.labels.lock().name = name;
    }
    context.set_protocol(protocol.unwrap_or(context.protocol));
    Ok(greeting(context))
}

fn options(args: &[Bytes], context: &mut CommandContext<'_>) -> Result<(Option<Protocol>, Option<String>), Reply> {
    let Some((version, mut rest)) = args.split_first() else { return Ok((None, None)) };
    let protocol = match integer::parse(version) {
        None => return Err(Reply::error("ERR Protocol version is not an integer or out of range")),
        Some(2) => Protocol::Resp2,
        Some(3) => Protocol::Resp3,
        Some(_) => return Err(Reply::error("NOPROTO unsupported protocol version")),
    };
    let mut name = None;
    while let Some((option, after)) = rest.split_first() {
        rest = match (&option.to_ascii_uppercase()[..], after) {
            (b"AUTH", [user, password, after @ ..]) => {
                context.authenticate(Some(user), password)?;
                after
            }
            (b"SETNAME", [text, after @ ..]) => {
                name = Some(client::label(text, client::BAD_NAME)?);
                after
            }
            _ => {
                let option = String::from_utf8_lossy(option);
                return Err(Reply::error(format!("ERR Syntax error in HELLO option '{option}'")));
            }
        };
    }
    Ok((Some(protocol), name))
}

fn greeting(context: &CommandContext<'_>) -> Reply {
    let version = if context.protocol == Protocol::Resp3 { 3 } else { 2 };
    let pair = |name: &str, value: Reply| (Reply::text(name), value);
    Reply::Map(vec![
        pair("server", Reply::text("redis")),
        pair("version", Reply::text(REDIS_VERSION)),
        pair("proto", Reply::Integer(version)),
        pair("id", Reply::Integer(context.client.public_id as i64)),
        pair("mode", Reply::text(context.redis_mode())),
        pair("role", Reply::text("master")),
        pair("modules", Reply::Array(Vec::new())),
    ])
}
