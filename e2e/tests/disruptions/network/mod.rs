//! Packet loss and network policies.

mod packet_loss;
mod policies;
