//! Keeps the password from a server that may be an impostor.
//!
//! The server chooses how a client logs in, and both client libraries comply. With the method `password` the server
//! receives the password, and with `md5` a hash that is as good. SCRAM reveals neither. So this stream fails before the
//! library can read a request for any other method.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The codes of `AuthenticationOk`, and of the three steps of SASL.
const HARMLESS_REQUESTS: [u32; 4] = [0, 10, 11, 12];
const REFUSAL: &str = "the server asks for the password without SCRAM, and its identity is not verified; let it use \
                       scram-sha-256 for this user, or add its CA certificate to the Secret as 'ca.crt'";

/// A connection that fails with [`io::ErrorKind::PermissionDenied`] if an unverified server asks for the password.
pub struct LoginGuard<S> {
    stream: S,
    /// `None` if the server is verified, or the login has ended.
    login: Option<Login>,
}

/// The position in the server's messages.
#[derive(Default)]
struct Login {
    /// What has arrived of a message's tag and length, and of the code of an authentication request.
    header: Vec<u8>,
    /// The bytes that remain of the previous message.
    skipped: u32,
}

impl Login {
    /// Checks the next byte from the server. Returns whether the login has ended.
    fn read(&mut self, byte: u8) -> io::Result<bool> {
        if self.skipped > 0 {
            self.skipped -= 1;
            return Ok(false);
        }
        self.header.push(byte);
        let (tag, rest) = (self.header[0], &self.header[1..]);
        let length = match (tag, rest.as_chunks()) {
            (b'Z', _) => return Ok(true),
            (b'R', ([length, code], _)) if HARMLESS_REQUESTS.contains(&u32::from_be_bytes(*code)) => length,
            (b'R', ([_, _], _)) => return Err(io::Error::new(io::ErrorKind::PermissionDenied, REFUSAL)),
            (b'R', _) | (_, ([], _)) => return Ok(false),
            (_, ([length, ..], _)) => length,
        };
        self.skipped = u32::from_be_bytes(*length).checked_sub(rest.len() as u32).ok_or(io::ErrorKind::InvalidData)?;
        self.header.clear();
        Ok(false)
    }
}

impl<S> LoginGuard<S> {
    pub(crate) fn new(stream: S, is_verified: bool) -> Self {
        Self { stream, login: (!is_verified).then(Login::default) }
    }

    fn check(&mut self, bytes: &[u8]) -> io::Result<()> {
        for byte in bytes {
            let Some(login) = &mut self.login else { break };
            if login.read(*byte)? {
                self.login = None;
            }
        }
        Ok(())
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LoginGuard<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        Poll::Ready(self.check(&buffer.filled()[before..]).inspect_err(|_| buffer.set_filled(before)))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for LoginGuard<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(tag: u8, body: &[u8]) -> Vec<u8> {
        [&[tag][..], &(body.len() as u32 + 4).to_be_bytes(), body].concat()
    }

    fn request(code: u32) -> Vec<u8> {
        message(b'R', &[&code.to_be_bytes()[..], b"Zdata"].concat())
    }

    #[test]
    fn an_unverified_server_gets_no_password_at_any_step_of_the_login() {
        let steps = [message(b'N', b"Z"), request(10), request(11), request(12), request(0), message(b'K', b"")];
        let passes = |is_verified, bytes: &[u8]| LoginGuard::new((), is_verified).check(bytes).is_ok();
        for (count, code) in (0..=steps.len()).flat_map(|count| [(count, 3), (count, 5)]) {
            let bytes = [steps[..count].concat(), request(code)].concat();
            assert!(passes(true, &bytes) && !passes(false, &bytes), "{code} after {count}");
        }
        assert!(passes(false, &[steps.concat(), message(b'Z', b"I"), request(3)].concat()));
    }
}
