//! Carries the packets of turmoil's TCP between machines, applies link faults to them, and hashes them into the trace.
//!
//! A live connection loses no packet. A cut holds packets back and a loss delays them, which is what a program sees of TCP's retransmissions.
//! Each connection keeps its order, and different connections overtake each other.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use std::time::Duration;

use md5::{Digest as _, Md5};
use turmoil_net::{EnterGuard, KernelConfig, Net, Packet, TcpFlags, TcpSegment, Transport};

use crate::{sockets, world};

/// Linux's shortest retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Effect {
    Cut,
    Delay(Duration),
    /// This share of the packets is retransmitted.
    Loss(f64),
    /// This share of the packets resets its connection instead of arriving.
    Reset(f64),
    /// The sender forgets the connection, and its peer is not told.
    Forget,
}

/// A fault of directed links. It ends when it is dropped.
pub struct LinkFault {
    links: Vec<(IpAddr, IpAddr)>,
    effect: Effect,
    /// Whether it has affected a packet.
    pub hit: Cell<bool>,
}

impl LinkFault {
    fn hits(&self, packet: &Packet, share: f64) -> bool {
        let hits = self.links.contains(&(packet.src, packet.dst)) && rand::random_bool(share);
        self.hit.set(self.hit.get() || hits);
        hits
    }
}

pub struct Network {
    net: EnterGuard,
    max_latency: Duration,
    faults: Vec<Weak<LinkFault>>,
    /// Packets with their times of arrival, by source and destination. TCP's window bounds each queue.
    in_flight: BTreeMap<(SocketAddr, SocketAddr), VecDeque<(Duration, Packet)>>,
    trace: Md5,
}

impl Network {
    /// The network to add machines to.
    pub fn prepare() -> Net {
        // turmoil does not reopen a closed window after small reads, so the buffer must never fill. HTTP/2's windows bound it.
        Net::with_config(KernelConfig::default().mtu(9_000).recv_buf_cap(1 << 30).retx_threshold(u32::MAX))
    }

    pub fn start(net: Net, max_latency: Duration) -> Self {
        Self {
            net: net.enter(),
            max_latency,
            faults: Vec::new(),
            in_flight: BTreeMap::new(),
            trace: Md5::new(),
        }
    }

    pub fn impair(&mut self, links: Vec<(IpAddr, IpAddr)>, effect: Effect) -> Rc<LinkFault> {
        let fault = Rc::new(LinkFault { links, effect, hit: Cell::new(false) });
        self.faults.retain(|fault| fault.strong_count() > 0);
        self.faults.push(Rc::downgrade(&fault));
        fault
    }

    /// A hash of the time, the addresses and the data of every packet so far.
    pub fn trace(&self) -> String {
        format!("{:032x}", u128::from_be_bytes(self.trace.clone().finalize().into()))
    }

    /// Takes what the machines have sent, and delivers what is due.
    pub fn step(&mut self) {
        let faults: Vec<_> = self.faults.iter().filter_map(Weak::upgrade).collect();
        let (mut sent, mut refused) = (Vec::new(), Vec::new());
        self.net.egress_all(&mut sent);
        for packet in sent {
            self.send(packet, &faults);
        }
        let is_cut = |packet: &Packet| {
            faults.iter().any(|fault| fault.effect == Effect::Cut && fault.hits(packet, 1.0))
        };
        self.in_flight.retain(|&(from, to), queue| {
            while let Some((_, packet)) =
                queue.pop_front_if(|(due, packet)| *due <= world::now() && !is_cut(packet))
            {
                let connects =
                    matches!(&packet.payload, Transport::Tcp(tcp) if tcp.flags.syn && !tcp.flags.ack);
                if connects && !sockets::is_open(to) {
                    refused.push(reset(to, from));
                } else {
                    self.net.deliver(packet);
                }
            }
            !queue.is_empty()
        });
        for packet in refused {
            self.send(packet, &faults);
        }
    }

    fn send(&mut self, packet: Packet, faults: &[Rc<LinkFault>]) {
        let Transport::Tcp(tcp) = &packet.payload else { return };
        let (from, to) =
            (SocketAddr::new(packet.src, tcp.src_port), SocketAddr::new(packet.dst, tcp.dst_port));
        self.trace.update((world::now().as_millis() as u64).to_le_bytes());
        for address in [from, to] {
            if let SocketAddr::V4(address) = address {
                self.trace.update(address.ip().octets());
                self.trace.update(address.port().to_le_bytes());
            }
        }
        self.trace.update(&tcp.payload);

        let mut due = world::now() + self.max_latency.mul_f64(rand::random());
        for fault in faults {
            match fault.effect {
                Effect::Delay(delay) if fault.hits(&packet, 1.0) => due += delay,
                Effect::Loss(share) if fault.hits(&packet, share) => due += RETRANSMISSION,
                Effect::Reset(share) if !tcp.payload.is_empty() && fault.hits(&packet, share) => {
                    self.send(reset(from, to), faults);
                    return self.send(reset(to, from), faults);
                }
                Effect::Forget if fault.hits(&packet, 1.0) => return self.net.deliver(reset(to, from)),
                _ => {}
            }
        }
        self.in_flight.entry((from, to)).or_default().push_back((due, packet));
    }
}

fn reset(from: SocketAddr, to: SocketAddr) -> Packet {
    let flags = TcpFlags { rst: true, ..TcpFlags::default() };
    let segment = TcpSegment {
        src_port: from.port(),
        dst_port: to.port(),
        seq: 0,
        ack: 0,
        flags,
        window: 0,
        payload: "".into(),
    };
    Packet { src: from.ip(), dst: to.ip(), ttl: 64, payload: Transport::Tcp(segment) }
}
