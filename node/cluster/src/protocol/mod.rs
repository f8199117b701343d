//! The messages between members, the snapshot format, and their encodings.
//!
//! | module | what it holds |
//! |---|---|
//! | [`message`] | the messages of the peer protocol |
//! | [`origin`] | who sent a request, so that its reply finds the way back |
//! | [`event`] | pub/sub messages and invalidations, and the interests that select them |
//! | [`codec`] | the conversion of messages to protobuf and back |
//! | [`replication`], [`forward_batch`] | compact encodings for the hot paths: replication and forwarded commands |
//! | [`snapshot`] | the file format of snapshots |

pub mod codec;
pub mod event;
pub mod forward_batch;
pub(crate) mod key_list;
pub mod message;
pub mod origin;
pub mod replication;
pub mod snapshot;
