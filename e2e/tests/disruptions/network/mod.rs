//! Networks that lose or forbid packets.

mod packet_loss;
mod policies;
