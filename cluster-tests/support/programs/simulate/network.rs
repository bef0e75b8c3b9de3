//! Carries the packets of turmoil's TCP between machines, applies link faults to them, and hashes them into the trace.
//!
//! A live connection loses no packet. A cut holds packets back and a loss delays them, which is what a program sees of TCP's retransmissions.
//! Each connection keeps its order, and different connections overtake each other.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::rc::{Rc, Weak};
use std::time::Duration;

use md5::{Digest as _, Md5};
use turmoil_net::{EnterGuard, KernelConfig, Net, Packet, TcpFlags, TcpSegment, Transport};

use crate::{sockets, world};

/// Linux's shortest retransmission timeout.
const RETRANSMISSION: Duration = Duration::from_millis(200);
/// What the headers of Ethernet, IP and TCP add to a packet.
const HEADER_BYTES: usize = 66;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Effect {
    Cut,
    Delay(Duration),
    /// Each link carries this many bytes a second. All its connections share one queue.
    Bandwidth(u32),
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
    /// When the queue of each slow link will be empty.
    busy_until: RefCell<BTreeMap<(IpAddr, IpAddr), Duration>>,
    /// Whether it has affected a packet.
    pub hit: Cell<bool>,
}

impl LinkFault {
    fn hits(&self, packet: &Packet, share: f64) -> bool {
        let hits = self.links.contains(&(packet.src, packet.dst)) && rand::random_bool(share);
        self.hit.set(self.hit.get() || hits);
        hits
    }

    /// Puts a packet at the end of its link's queue, and returns how long it stays there.
    fn queue(&self, packet: &Packet, bytes: usize, bytes_per_second: u32) -> Duration {
        let mut busy_until = self.busy_until.borrow_mut();
        let end = busy_until.entry((packet.src, packet.dst)).or_default();
        *end = world::now().max(*end) + Duration::from_secs((bytes + HEADER_BYTES) as u64) / bytes_per_second;
        end.saturating_sub(world::now())
    }
}

struct InFlight {
    packet: Packet,
    due: Duration,
    /// Its time in the queue of a slow link, which no longer counts once that fault has ended.
    queued: Option<(Duration, Weak<LinkFault>)>,
}

impl InFlight {
    fn is_due(&self) -> bool {
        let queued = self.queued.as_ref().filter(|(_, fault)| fault.strong_count() > 0);
        self.due + queued.map_or(Duration::ZERO, |(time, _)| *time) <= world::now()
    }
}

pub struct Network {
    net: EnterGuard,
    max_latency: Duration,
    faults: Vec<Weak<LinkFault>>,
    /// The packets by source and destination. TCP's window bounds each queue.
    in_flight: BTreeMap<(SocketAddr, SocketAddr), VecDeque<InFlight>>,
    /// The addresses at which packets vanish.
    silent: BTreeSet<IpAddr>,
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
            silent: BTreeSet::new(),
            trace: Md5::new(),
        }
    }

    pub fn impair(&mut self, links: Vec<(IpAddr, IpAddr)>, effect: Effect) -> Rc<LinkFault> {
        let fault =
            Rc::new(LinkFault { links, effect, busy_until: RefCell::default(), hit: Cell::new(false) });
        self.faults.retain(|fault| fault.strong_count() > 0);
        self.faults.push(Rc::downgrade(&fault));
        fault
    }

    pub fn set_silent(&mut self, ip: IpAddr, is_silent: bool) {
        if is_silent {
            self.silent.insert(ip)
        } else {
            self.silent.remove(&ip)
        };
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
            while let Some(InFlight { packet, .. }) =
                queue.pop_front_if(|next| next.is_due() && !is_cut(&next.packet))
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
        if self.silent.contains(&packet.src) || self.silent.contains(&packet.dst) {
            return;
        }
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
        let mut queued = None;
        for fault in faults {
            match fault.effect {
                Effect::Delay(delay) if fault.hits(&packet, 1.0) => due += delay,
                Effect::Bandwidth(rate) if fault.hits(&packet, 1.0) => {
                    queued = Some((fault.queue(&packet, tcp.payload.len(), rate), Rc::downgrade(fault)));
                }
                Effect::Loss(share) if fault.hits(&packet, share) => due += RETRANSMISSION,
                Effect::Reset(share) if !tcp.payload.is_empty() && fault.hits(&packet, share) => {
                    self.send(reset(from, to), faults);
                    return self.send(reset(to, from), faults);
                }
                Effect::Forget if fault.hits(&packet, 1.0) => return self.net.deliver(reset(to, from)),
                _ => {}
            }
        }
        self.in_flight.entry((from, to)).or_default().push_back(InFlight { packet, due, queued });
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
