//! `KEYS`: a scan of all partitions to their ends. It has no cursor to return, so they needn't take turns.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Cursor, MAX_COUNT, MAX_WIDTH, Options, Page, parse_page};
use crate::{partition::Partition, resp::Reply};

/// Most bytes of a reply.
const MAX_BYTES: usize = 32 << 20;

/// One `KEYS` of a client. Execute what [`AllKeys::next_requests`] returns and pass the replies to
/// [`AllKeys::on_replies`], until that returns the client's reply.
#[derive(Clone, Debug, PartialEq)]
pub struct AllKeys {
    pattern: Bytes,
    /// Where each unfinished partition continues.
    unfinished: VecDeque<Cursor>,
    /// The number of requests that were answered.
    requests: usize,
    keys: Vec<Reply>,
    bytes: usize,
}

impl AllKeys {
    pub(crate) fn begin(pattern: &[u8], partitions: u16) -> Result<Self, Reply> {
        Options::parse(&[b"MATCH", pattern])?;
        let unfinished = (0..partitions).map(|partition| Cursor { partition, position: 0 }).collect();
        Ok(Self { pattern: Bytes::copy_from_slice(pattern), unfinished, requests: 0, keys: Vec::new(), bytes: 0 })
    }

    /// Returns requests that may be sent concurrently: at most one more than in all earlier steps.
    pub fn next_requests(&self) -> Vec<(Partition, Vec<Bytes>)> {
        let request = |cursor: &Cursor| {
            let [position, count] = [cursor.position, MAX_COUNT as u64].map(|number| number.to_string().into());
            let args = vec!["SCAN".into(), position, "MATCH".into(), self.pattern.clone(), "COUNT".into(), count];
            (Partition(cursor.partition), args)
        };
        self.unfinished.iter().take((self.requests + 1).min(MAX_WIDTH.into())).map(request).collect()
    }

    /// Adds the replies to the last requests, in their order, without the keys that `is_shown` rejects. Returns the
    /// client's reply once it is complete.
    pub fn on_replies(&mut self, replies: Vec<Reply>, is_shown: impl Fn(&[u8]) -> bool) -> Option<Reply> {
        for reply in replies {
            if let Err(error) = self.on_reply(reply, &is_shown) {
                return Some(error);
            }
        }
        self.unfinished.is_empty().then(|| Reply::Array(std::mem::take(&mut self.keys)))
    }

    fn on_reply(&mut self, reply: Reply, is_shown: impl Fn(&[u8]) -> bool) -> Result<(), Reply> {
        let Page { next, mut keys, .. } = parse_page(reply, is_shown)?;
        self.bytes += keys.iter().map(|key| size_of::<Reply>() + key.size_hint()).sum::<usize>();
        if self.bytes > MAX_BYTES {
            let mib = MAX_BYTES >> 20;
            return Err(Reply::error(format!("ERR more than {mib} MiB of keys match; read them in steps with SCAN")));
        }
        self.keys.append(&mut keys);
        self.requests += 1;
        let cursor = self.unfinished.pop_front();
        self.unfinished.extend(cursor.zip(next).map(|(cursor, position)| Cursor { position, ..cursor }));
        Ok(())
    }

    /// Estimates the bytes of the keys after the next step.
    pub fn expected_bytes(&self) -> usize {
        2 * self.bytes
    }
}
