//! RESP, the Redis serialization protocol, versions 2 and 3 (redis.io/docs/reference/protocol-spec).
//!
//! [`request`] and [`inline`] parse what clients send, [`encode`] writes replies to them. Nodes forward replies to each
//! other in RESP3, which [`decode`] reads. Encoded replies wait in an [`output_buffer`].

pub mod decode;
pub mod encode;
mod error;
pub mod inline;
pub mod integer;
mod listing;
pub mod output_buffer;
pub mod reply;
pub mod request;
mod transcoder;

pub use decode::{DecodeError, count_replies};
pub use encode::{Protocol, ReplyWriter, Sink, ValueWriter, double};
pub use error::{Declined, Error, Obstacle};
pub use listing::{Listing, Shape};
pub use output_buffer::OutputBuffer;
pub use reply::Reply;
pub use request::{Limits, ProtocolError, Request, RequestParser};
pub use transcoder::Transcoder;
