//! The layer below yamux, which finds the start of a session among the remains of the previous one.
//!
//! ```text
//! runner to guest   zeros, a hello packet with a random seed, data packets
//! guest to runner   the seed, the guest's version (u32), plain bytes
//! packet            kind (u8, not 0), length (u16), bytes, 0xff
//! ```
//! A VM can be saved in the middle of a packet. The zeros complete that packet, and its missing trailer makes the guest
//! drop it. Data can never be mistaken for a hello. In the other direction, the runner skips everything before its seed.

use std::io::{self, ErrorKind};
use std::ops::Range;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::port::Port;
use crate::protocol::VERSION;

/// The largest packet. Linux's driver sends at most this much at once.
pub(super) const MAX_PACKET_BYTES: usize = 32 << 10;
const HEADER_BYTES: usize = 3;
const HELLO: u8 = 1;
const DATA: u8 = 2;
const TRAILER: u8 = 0xff;
/// The most that the runner skips. A full queue of the port holds less.
const MAX_STALE_BYTES: usize = 16 << 20;

/// Random bytes that identify a session, and seed the guest's random number generator.
pub(crate) type Seed = [u8; 32];

fn packet(kind: u8, bytes: &[u8]) -> Vec<u8> {
    [&[kind][..], &(bytes.len() as u16).to_be_bytes(), bytes, &[TRAILER]].concat()
}

/// The runner's half of the handshake. Returns the guest's version.
pub(super) async fn greet(
    reader: &mut (impl AsyncRead + Unpin),
    writer: &mut (impl AsyncWrite + Unpin),
) -> io::Result<u32> {
    let seed: Seed = rand::random();
    let hello = [vec![0; MAX_PACKET_BYTES], packet(HELLO, &seed)].concat();
    let welcome = async {
        let mut window = Seed::default();
        for _ in 0..MAX_STALE_BYTES {
            window.copy_within(1.., 0);
            window[size_of::<Seed>() - 1] = reader.read_u8().await?;
            if window == seed {
                return reader.read_u32().await;
            }
        }
        Err(io::Error::new(ErrorKind::InvalidData, "the guest does not complete the handshake"))
    };
    let ((), version) = tokio::try_join!(writer.write_all(&hello), welcome)?;
    Ok(version)
}

/// The guest's half of the handshake.
pub(super) fn welcome(seed: &Seed) -> Vec<u8> {
    [&seed[..], &VERSION.to_be_bytes()].concat()
}

/// Copies `session` to `port` as data packets.
pub(super) async fn send_packets(
    mut session: impl AsyncRead + Unpin,
    mut port: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut buffer = vec![0; MAX_PACKET_BYTES - HEADER_BYTES - 1];
    while let count @ 1.. = session.read(&mut buffer).await? {
        port.write_all(&packet(DATA, &buffer[..count])).await?;
    }
    Ok(())
}

pub(super) enum Packet<'a> {
    Hello(Seed),
    Data(&'a [u8]),
}

/// Reads packets in the guest.
pub(super) struct Receiver {
    port: Port,
    buffer: Vec<u8>,
    unread: Range<usize>,
}

impl Receiver {
    pub(super) fn new(port: Port) -> Self {
        Self { port, buffer: vec![0; 2 * MAX_PACKET_BYTES], unread: 0..0 }
    }

    pub(super) async fn next(&mut self) -> io::Result<Packet<'_>> {
        loop {
            // Comparing blocks is much faster than comparing bytes when the CPU is emulated.
            while self.buffer[self.unread.clone()].starts_with(&[0; 256]) {
                self.unread.start += 256;
            }
            match self.buffer[self.unread.clone()] {
                [0, ..] => self.unread.start += 1,
                [kind, high, low, ref rest @ ..]
                    if rest.len() > usize::from(u16::from_be_bytes([high, low])) =>
                {
                    let start = self.unread.start + HEADER_BYTES;
                    let end = start + usize::from(u16::from_be_bytes([high, low]));
                    self.unread.start = end + 1;
                    match (kind, Seed::try_from(&self.buffer[start..end]), self.buffer[end]) {
                        (HELLO, Ok(seed), TRAILER) => return Ok(Packet::Hello(seed)),
                        (DATA, _, TRAILER) => return Ok(Packet::Data(&self.buffer[start..end])),
                        _ => {}
                    }
                }
                _ => self.fill().await?,
            }
        }
    }

    async fn fill(&mut self) -> io::Result<()> {
        if self.unread.start > 0 {
            self.buffer.copy_within(self.unread.clone(), 0);
            self.unread = 0..self.unread.len();
        }
        self.unread.end += self.port.read(&mut self.buffer[self.unread.end..]).await?;
        Ok(())
    }
}
