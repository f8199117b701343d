//! Decodes a node's status within bounds (rule O37, one object).
//!
//! The author of a CacheCluster chooses the image, and so writes this reply. An empty member takes two bytes in it, and
//! hundreds in memory. So the lists are checked while they are decoded, and not afterwards.

use mizuya_wire::admin::{StatusReply, StatusRequest};
use prost::{
    DecodeError, Message,
    bytes::{Buf, BufMut},
    encoding::{DecodeContext, WireType, skip_field},
};
use tonic::{Request, Status, client::Grpc, transport::Channel};
use tonic_prost::ProstCodec;

const PATH: &str = "/mizuya.admin.v1.Admin/Status";
const MAX_BYTES: usize = 1 << 20;
/// Four times the nodes, problems or rules that a cache can have.
const MAX_ITEMS: usize = 1024;
/// One for each partition.
const MAX_COPY_SETS: usize = 16_384;
/// For the copies of a partition, the sizing windows, and the points of each.
const MAX_FEW: usize = 64;

/// Calls `Status`.
pub(super) async fn call(channel: Channel) -> Result<StatusReply, Status> {
    let mut grpc = Grpc::new(channel).max_decoding_message_size(MAX_BYTES);
    grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
    let path = http::uri::PathAndQuery::from_static(PATH);
    let reply = grpc.unary::<_, Bounded, _>(Request::new(StatusRequest {}), path, ProstCodec::default()).await?;
    reply.into_inner().checked()
}

/// A reply that stops growing when one of its lists is too long.
#[derive(Default)]
struct Bounded(StatusReply);

impl Bounded {
    /// Looks only at the last item of each list, because the earlier ones have passed.
    fn long_list(&self) -> Option<&'static str> {
        let Self(reply) = self;
        let lists = [
            ("members", reply.members.len() + reply.arbiters.len(), MAX_ITEMS),
            ("problems", reply.problems.len(), MAX_ITEMS),
            ("prefixes", reply.unmatched_prefixes.len() + reply.compression.len(), MAX_ITEMS),
            ("sets of copies", reply.copy_sets.len(), MAX_COPY_SETS),
            ("copies", reply.copy_sets.last().map_or(0, |set| set.members.len()), MAX_FEW),
            ("sizing windows", reply.sizing_windows.len(), MAX_FEW),
            ("sizes", reply.sizing_windows.last().map_or(0, |window| window.curve.len()), MAX_FEW),
        ];
        lists.into_iter().find(|(_, length, most)| length > most).map(|(name, ..)| name)
    }

    fn checked(self) -> Result<StatusReply, Status> {
        match self.long_list() {
            Some(name) => Err(Status::out_of_range(format!("the status has more {name} than a cache can have"))),
            None => Ok(self.0),
        }
    }
}

impl Message for Bounded {
    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        if self.long_list().is_some() {
            return skip_field(wire_type, tag, buffer, context);
        }
        self.0.merge_field(tag, wire_type, buffer, context)
    }

    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.0.encode_raw(buffer);
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len()
    }

    fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use mizuya_wire::admin::{CopySet, MemberSummary};

    use super::*;

    #[test]
    fn a_reply_with_too_long_a_list_is_refused_before_it_takes_memory() {
        let of = |members, copies| {
            let copy_sets = vec![CopySet { members: vec![0; copies], partitions: 1 }, CopySet::default()];
            StatusReply { members: vec![MemberSummary::default(); members], copy_sets, ..StatusReply::default() }
        };
        let decoded = |reply: &StatusReply| Bounded::decode(&reply.encode_to_vec()[..]).unwrap();
        assert_eq!(decoded(&of(256, 16)).checked().unwrap(), of(256, 16));
        let crowded = decoded(&of(90_000, 2));
        assert_eq!(crowded.0.members.len(), MAX_ITEMS + 1);
        assert!(crowded.checked().unwrap_err().message().contains("more members"));
        assert!(decoded(&of(3, 90_000)).checked().unwrap_err().message().contains("more copies"));
    }
}
