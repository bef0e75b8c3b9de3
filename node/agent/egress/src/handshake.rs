//! Holds back a sandbox's TCP handshake until the server has responded, so that `connect` has the server's result.
//!
//! A listener completes every handshake by itself. The packet filter therefore drops each SYN, and gives the proxy a
//! copy. If the server accepts, the proxy sends that SYN to its own listener. Otherwise it sends the sandbox a reset, an
//! ICMP error, or nothing. The sandbox repeats a SYN that is lost on this way.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};

use socket2::{Domain, Protocol, Socket, Type};

/// The length of an IPv4 or TCP header without options.
const HEADER_BYTES: usize = 20;
const IPPROTO_ICMP: u8 = 1;
const IPPROTO_TCP: u8 = 6;
const IPPROTO_RAW: i32 = 255;
const FIN: u8 = 0x01;
const SYN: u8 = 0x02;
const RST: u8 = 0x04;
const ACK: u8 = 0x10;

/// Whether this process may send the packets that end a held handshake.
pub fn can_hold_handshakes() -> bool {
    raw_socket().is_ok()
}

/// Identifies a handshake. Repeats of its SYN have the same id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HandshakeId {
    pub from: SocketAddrV4,
    pub to: SocketAddrV4,
    sequence: u32,
}

/// The first packet of a connection.
#[derive(Debug)]
pub(crate) struct Syn {
    pub id: HandshakeId,
    /// Its TCP header. The data of TCP Fast Open is left out, and the sandbox sends it again.
    header: Vec<u8>,
    /// The proxy's address.
    gateway: Ipv4Addr,
}

impl Syn {
    /// `None`: the IPv4 packet is not a SYN.
    pub(crate) fn parse(packet: &[u8], gateway: Ipv4Addr) -> Option<Self> {
        let ip = packet.first_chunk::<HEADER_BYTES>()?;
        let segment = packet.get(usize::from(ip[0] & 0xf) * 4..)?;
        let header = segment.get(..usize::from(*segment.get(12)? >> 4) * 4)?;
        let tcp = header.first_chunk::<HEADER_BYTES>()?;
        let end = |at: usize, port| {
            SocketAddrV4::new(
                Ipv4Addr::new(ip[at], ip[at + 1], ip[at + 2], ip[at + 3]),
                u16::from_be_bytes(port),
            )
        };
        let sequence = u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
        let id = HandshakeId { from: end(12, [tcp[0], tcp[1]]), to: end(16, [tcp[2], tcp[3]]), sequence };
        let is_syn = ip[9] == IPPROTO_TCP && tcp[13] & (FIN | SYN | RST | ACK) == SYN;
        is_syn.then(|| Self { id, header: header.to_vec(), gateway })
    }

    /// Passes it to the listener. It takes the route to the proxy's address, so it cannot leave this network.
    pub(crate) fn release(&self) -> io::Result<()> {
        send(&self.packet(), self.gateway)
    }

    /// Makes the sandbox's `connect` fail like the proxy's own. After a timeout, the sandbox decides how long it waits.
    pub(crate) fn reject(&self, cause: io::ErrorKind) -> io::Result<()> {
        let response = match cause {
            io::ErrorKind::TimedOut => return Ok(()),
            io::ErrorKind::NetworkUnreachable => self.destination_unreachable(0),
            io::ErrorKind::HostUnreachable => self.destination_unreachable(1),
            _ => self.reset(),
        };
        send(&response, *self.id.from.ip())
    }

    fn packet(&self) -> Vec<u8> {
        tcp_packet(*self.id.from.ip(), *self.id.to.ip(), self.header.clone())
    }

    fn reset(&self) -> Vec<u8> {
        let HandshakeId { from, to, sequence } = self.id;
        let header = [
            &to.port().to_be_bytes()[..],
            &from.port().to_be_bytes(),
            &[0; 4],
            &sequence.wrapping_add(1).to_be_bytes(),
            &[0x50, RST | ACK, 0, 0, 0, 0, 0, 0],
        ];
        tcp_packet(*to.ip(), *from.ip(), header.concat())
    }

    /// The ICMP message of RFC 792.
    fn destination_unreachable(&self, code: u8) -> Vec<u8> {
        let mut message = [&[3, code, 0, 0, 0, 0, 0, 0][..], &self.packet()].concat();
        set_checksum(&mut message, 2, &[]);
        ip_packet(self.gateway, *self.id.from.ip(), IPPROTO_ICMP, &message)
    }
}

fn tcp_packet(from: Ipv4Addr, to: Ipv4Addr, mut header: Vec<u8>) -> Vec<u8> {
    let pseudo_header = [from.octets(), to.octets(), [0, IPPROTO_TCP, 0, header.len() as u8]];
    set_checksum(&mut header, 16, pseudo_header.as_flattened());
    ip_packet(from, to, IPPROTO_TCP, &header)
}

fn ip_packet(from: Ipv4Addr, to: Ipv4Addr, protocol: u8, payload: &[u8]) -> Vec<u8> {
    let [high, low] = ((HEADER_BYTES + payload.len()) as u16).to_be_bytes();
    let mut packet =
        [[0x45, 0, high, low], [0; 4], [64, protocol, 0, 0], from.octets(), to.octets()].concat();
    set_checksum(&mut packet, 10, &[]);
    packet.extend(payload);
    packet
}

/// Writes the checksum of RFC 1071 at an offset. Both lengths must be even.
fn set_checksum(bytes: &mut [u8], at: usize, pseudo_header: &[u8]) {
    bytes[at..at + 2].fill(0);
    let words = pseudo_header.as_chunks::<2>().0.iter().chain(bytes.as_chunks::<2>().0);
    let sum = words.fold(0_u16, |sum, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    bytes[at..at + 2].copy_from_slice(&(!sum).to_be_bytes());
}

/// Each packet has its own socket. A sandbox that ignores ARP would fill the buffer of a shared one.
fn send(packet: &[u8], next_hop: Ipv4Addr) -> io::Result<()> {
    raw_socket()?.send_to(packet, &SocketAddrV4::new(next_hop, 0).into()).map(drop)
}

fn raw_socket() -> io::Result<Socket> {
    Socket::new(Domain::IPV4, Type::RAW.nonblocking(), Some(Protocol::from(IPPROTO_RAW)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_first_packets() {
        let header = vec![200, 1, 0, 80, 1, 2, 3, 4, 0, 0, 0, 0, 0x60, SYN, 9, 9, 0, 0, 0, 0, 2, 4, 5, 180];
        let samples = [tcp_packet(Ipv4Addr::new(10, 0, 0, 3), Ipv4Addr::new(192, 0, 2, 1), header)];
        test_fuzz::fuzz!("first packets of connections", samples, |bytes: &[u8]| {
            let parse = |packet: &[u8]| Syn::parse(packet, Ipv4Addr::LOCALHOST);
            let Some(syn) = parse(bytes) else { return false };
            assert_eq!(parse(&syn.packet()).unwrap().id, syn.id);
            assert!(parse(&syn.reset()).is_none() && parse(&syn.destination_unreachable(1)).is_none());
            true
        });
    }
}
