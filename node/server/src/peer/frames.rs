//! The wire format of a peer stream: an eight-byte preface that distinguishes it from gRPC, then frames, over TCP or
//! TLS.
//!
//! A frame is its length (four bytes, big-endian) and a protobuf [`Frame`]. The first one in each direction names the
//! sender; the others carry messages and gossip datagrams.

use std::{io, os::fd::AsFd, time::Duration};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use mizuya_cluster::protocol::message::Lane;
use mizuya_limits::LARGE_BLOCK;
use mizuya_wire::peer::{Frame, Opening};
use prost::Message;
use socket2::{SockRef, TcpKeepalive};
use tokio::{io::BufReader, net::TcpStream};
use tokio_util::{
    codec::{Decoder, Encoder, Framed, LengthDelimitedCodec},
    either::Either,
};

use super::MAX_FRAME_BYTES;
use crate::{
    login_budget::MeteredSocket,
    security::{Socket, unbuffered},
};

/// The first bytes of a stream; the digit is the version of the frames' format.
pub(super) const PREFACE: [u8; 8] = *b"mizuya/1";
/// How long a peer may take to send its first frame.
pub(super) const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit of the first frame, because its sender is not known yet.
const MAX_OPENING_BYTES: usize = 4 << 10;
/// Bytes that one system call may read from a data stream. By itself, rustls reads 4 KiB at a time. Tokio
/// lets a task read 128 times before it yields, which must stay short (rule M3, short work).
const READ_BYTES: usize = 16 << 10;
const LENGTH_BYTES: usize = 4;

pub(super) type Frames = Framed<Socket, FrameCodec>;

/// Unsent bytes that the kernel may buffer beyond those in flight.
#[cfg(target_os = "linux")]
const MAX_UNSENT: u32 = 128 << 10;

/// Configures the socket to send small frames immediately (`TCP_NODELAY`), and to fail when the peer acknowledges no
/// data or keepalive probe for `silence`. A peer that only stops reading also counts as failed.
pub(super) fn prepare(socket: &TcpStream, silence: Duration) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let socket = SockRef::from(socket);
    // The kernel counts in seconds.
    let pause = Duration::from_secs(1).max(silence / 2);
    // The next frame has the newest heartbeat, which must not wait behind data that the kernel can't send yet.
    #[cfg(target_os = "linux")]
    socket.set_tcp_notsent_lowat(MAX_UNSENT)?;
    socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(pause).with_interval(Duration::from_secs(1)))?;
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(silence))?;
    Ok(())
}

/// Frames of a connection after its preface. Only small ones are accepted until [`receive_on_this_thread`].
pub(super) fn frames(socket: Socket) -> Frames {
    let lengths = LengthDelimitedCodec::builder().max_frame_length(MAX_OPENING_BYTES).new_codec();
    Framed::new(socket, FrameCodec::new(lengths))
}

/// Limits what the kernel buffers while a stream waits for memory, which would be up to 32 MiB. Don't use it for a
/// distant peer: the kernel caps a fixed size at `net.core.rmem_max`, often 208 KiB, and then doubles it.
pub(super) fn limit_receive_buffer(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_recv_buffer_size(1 << 20)
}

/// Prepares to receive an identified peer's messages: lifts the limit on frame size, leaves the login budget, and
/// registers the socket with the calling runtime, or the former thread would still have to poll it.
pub(super) fn receive_on_this_thread(frames: &mut Frames, lane: Lane) -> io::Result<()> {
    let moved = |socket: &MeteredSocket| {
        TcpStream::from_std(socket.tcp().as_fd().try_clone_to_owned()?.into()).map(MeteredSocket::trusted)
    };
    match frames.get_mut() {
        Either::Left(tls) => {
            let socket = tls.get_mut().0;
            let moved = moved(socket.get_ref())?;
            *socket = if lane == Lane::Data { BufReader::with_capacity(READ_BYTES, moved) } else { unbuffered(moved) };
        }
        Either::Right(plain) => *plain = moved(plain)?,
    }
    frames.codec_mut().lengths.set_max_frame_length(MAX_FRAME_BYTES);
    Ok(())
}

/// The unit of sending.
#[derive(Debug)]
pub(super) enum Output {
    Frame(Frame),
    /// The next bytes of a large frame.
    Piece(Bytes),
}

/// The first frame of a stream.
pub(super) fn opening(opening: Opening) -> Output {
    Output::Frame(Frame { opening: Some(opening.into()), ..Frame::default() })
}

/// Decodes an empty frame before each one above [`LARGE_BLOCK`], so that its receiver can wait before the memory is
/// allocated. The buffer of such a frame is not kept.
pub(super) struct FrameCodec {
    lengths: LengthDelimitedCodec,
    at: At,
    announced: Option<usize>,
}

/// The position in the stream.
#[derive(Clone, Copy, PartialEq, Eq)]
enum At {
    Length,
    Content,
    SkippedLength,
    /// With the number of bytes that are left to skip.
    SkippedContent(usize),
}

impl FrameCodec {
    fn new(lengths: LengthDelimitedCodec) -> Self {
        Self { lengths, at: At::Length, announced: None }
    }

    /// Returns the length of the next frame, if the last one has only announced it.
    pub(super) fn take_announced(&mut self) -> Option<usize> {
        self.announced.take()
    }

    /// Discards the next frame as it arrives. The last one must have been a real one.
    pub(super) fn skip_next(&mut self) {
        self.at = At::SkippedLength;
    }
}

impl Decoder for FrameCodec {
    type Item = Frame;
    type Error = io::Error;

    fn decode(&mut self, buffer: &mut BytesMut) -> io::Result<Option<Frame>> {
        while self.at != At::Content {
            let length = buffer.first_chunk().map(|header| u32::from_be_bytes(*header) as usize);
            match (self.at, length) {
                (At::Length, Some(length)) => {
                    self.at = At::Content;
                    if (LARGE_BLOCK + 1..=self.lengths.max_frame_length()).contains(&length) {
                        self.announced = Some(length);
                        return Ok(Some(Frame::default()));
                    }
                }
                (At::SkippedLength, Some(length)) => self.at = At::SkippedContent(LENGTH_BYTES + length),
                (At::SkippedContent(left), _) if !buffer.is_empty() => {
                    let skipped = left.min(buffer.len());
                    buffer.advance(skipped);
                    self.at = if skipped == left { At::Length } else { At::SkippedContent(left - skipped) };
                }
                _ => return Ok(None),
            }
        }
        let Some(frame) = self.lengths.decode(buffer)? else { return Ok(None) };
        self.at = At::Length;
        if frame.len() > LARGE_BLOCK {
            // A read takes only what the buffer has space for, and all later buffers get the size of this one.
            let unread = std::mem::replace(buffer, BytesMut::with_capacity(READ_BYTES));
            buffer.extend_from_slice(&unread);
        }
        Frame::decode(frame.freeze()).map(Some).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
    }
}

impl Encoder<Output> for FrameCodec {
    type Error = io::Error;

    fn encode(&mut self, output: Output, buffer: &mut BytesMut) -> io::Result<()> {
        match output {
            Output::Frame(frame) => {
                let length = frame.encoded_len();
                buffer.reserve(LENGTH_BYTES + length);
                buffer.put_u32(length as u32);
                frame.encode_raw(buffer);
            }
            Output::Piece(piece) => buffer.put(piece),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::pieces::pieces_of;

    fn codec(limit: usize) -> FrameCodec {
        FrameCodec::new(LengthDelimitedCodec::builder().max_frame_length(limit).new_codec())
    }

    #[test]
    fn frames_are_decoded_as_they_were_encoded_however_they_are_cut() {
        let sent: Vec<Frame> = ["a", "", "bc"]
            .map(|text| Frame { datagrams: vec![text.into(), "d".into()], ..Frame::default() })
            .into_iter()
            .chain([Frame::default()])
            .collect();
        let mut codec = codec(100);
        let mut bytes = BytesMut::new();
        for frame in &sent {
            codec.encode(Output::Frame(frame.clone()), &mut bytes).unwrap();
        }
        for step in 1..bytes.len() {
            let mut buffer = BytesMut::new();
            let mut received = Vec::new();
            for part in bytes.chunks(step) {
                buffer.extend_from_slice(part);
                while let Some(frame) = codec.decode(&mut buffer).unwrap() {
                    received.push(frame);
                }
            }
            assert_eq!(received, sent);
        }
    }

    #[test]
    fn a_large_frame_is_announced_and_its_buffer_is_replaced_by_one_for_a_whole_read() {
        let mut codec = codec(MAX_FRAME_BYTES);
        let frame = Frame { datagrams: vec![vec![0; 2 * LARGE_BLOCK].into()], ..Frame::default() };
        let mut received = BytesMut::with_capacity(3 * LARGE_BLOCK);
        for piece in pieces_of(&frame) {
            codec.encode(Output::Piece(piece), &mut received).unwrap();
        }
        assert_eq!(codec.decode(&mut received).unwrap(), Some(Frame::default()));
        assert_eq!(codec.take_announced(), Some(frame.encoded_len()));
        assert!(codec.decode(&mut received).unwrap() == Some(frame));
        assert!(received.try_reclaim(READ_BYTES) && !received.try_reclaim(LARGE_BLOCK));
    }

    #[test]
    fn a_skipped_frame_is_not_buffered_however_it_is_cut() {
        let [skipped, next] = [300, 1].map(|it| Frame { datagrams: vec![vec![7; it].into()], ..Frame::default() });
        let mut codec = codec(100);
        let mut bytes = BytesMut::new();
        for frame in [skipped, next.clone()] {
            codec.encode(Output::Frame(frame), &mut bytes).unwrap();
        }
        for step in 1..=bytes.len() {
            let (mut buffer, mut received) = (BytesMut::new(), Vec::new());
            codec.skip_next();
            for part in bytes.chunks(step) {
                buffer.extend_from_slice(part);
                received.extend(codec.decode(&mut buffer).unwrap());
                assert!(buffer.len() <= LENGTH_BYTES);
            }
            assert_eq!(received, std::slice::from_ref(&next));
        }
    }

    #[test]
    fn a_frame_above_the_limit_and_a_malformed_one_are_errors() {
        let mut bytes = BytesMut::new();
        let frame = Frame { datagrams: vec![vec![0; 60].into()], ..Frame::default() };
        codec(100).encode(Output::Frame(frame), &mut bytes).unwrap();
        assert!(codec(61).decode(&mut bytes.clone()).is_err());
        assert!(codec(62).decode(&mut bytes.clone()).unwrap().is_some());
        let no_frame = &b"\0\0\0\x02\xff\xff"[..];
        assert!(codec(100).decode(&mut BytesMut::from(no_frame)).is_err());
    }
}
