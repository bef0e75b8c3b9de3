//! Chooses the rate of bulk data from round trips. It does no I/O.
//!
//! As in LEDBAT (RFC 6817), the queue on a path is its round trip less its shortest one. The queue on this node's own link is
//! part of every path, so it is at most the shortest of them. While it stands, the link is full, and the throughput is its
//! capacity. The rate drops until the queue has drained, and then returns to that capacity and beyond, as in CUBIC.
//!
//! Waiting for a CPU lengthens a round trip too. The lateness of local timers shows by how much, and that much is
//! not taken for a queue.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// The queue that is tolerated, beside an eighth of the path's own round trip.
const TOLERANCE: Duration = Duration::from_millis(20);
/// A queue counts once so many rounds in a row have seen it, because a busy CPU delays single ones.
const CONFIRMING_ROUNDS: u32 = 4;
/// How many local delays are remembered. A round trip rarely exceeds them all by chance.
const LOCAL_DELAYS: usize = 32;
/// While a queue stands, the rate halves in this time.
const HALVING: Duration = Duration::from_millis(200);
/// The lowest rate, in bytes per second. Less throughput than this explains no queue.
const FLOOR: f64 = 128.0 * 1024.0;
/// A delay that lasts this long is not this node's: the route has changed, or others fill the link.
const FOREIGN_AFTER: Duration = Duration::from_secs(2);
/// The limit is lifted after this time without a queue.
const LIFT_AFTER: Duration = Duration::from_secs(10);
/// This share of the allowed bytes counts as all of them.
const CARRIED: f64 = 0.85;
/// The throughput is the average of this time.
const AVERAGED: Duration = Duration::from_millis(500);

/// One round trip.
#[derive(Clone, Debug)]
pub struct Probe {
    /// Identifies the other end.
    pub path: String,
    pub round_trip: Duration,
}

/// The bytes that had moved by a time, and those that the rate had allowed.
#[derive(Clone, Copy)]
struct Progress {
    at: Instant,
    moved: f64,
    allowed: f64,
}

/// Recent averages in bytes per second.
#[derive(Default)]
struct Averages {
    throughput: f64,
    allowed: f64,
}

/// `capacity` is the throughput at which the link was full, in bytes per second.
#[derive(Clone, Copy, Default)]
enum Phase {
    #[default]
    Unlimited,
    Draining {
        since: Instant,
        capacity: f64,
    },
    Rising {
        since: Instant,
        capacity: f64,
    },
}

impl Phase {
    fn rate(self, now: Instant) -> Option<f64> {
        let rate = match self {
            Self::Unlimited => return None,
            Self::Draining { since, capacity } => {
                capacity * 0.5_f64.powf(1.0 + (now - since).div_duration_f64(HALVING))
            }
            Self::Rising { since, capacity } => {
                // It passes the capacity after about 3 s, and is twice that after 5 s.
                let seconds = (now - since).as_secs_f64();
                capacity * (0.75 + 0.04 * seconds + 0.0015 * seconds.powi(4))
            }
        };
        Some(rate.max(FLOOR))
    }
}

/// Turns rounds of probes into a rate.
#[derive(Default)]
pub struct Governor {
    shortest: BTreeMap<String, Duration>,
    local: VecDeque<Duration>,
    progress: VecDeque<Progress>,
    phase: Phase,
    rate: Option<f64>,
    /// The capacity when the link last carried less than was allowed.
    peak: f64,
    delayed_rounds: u32,
    delayed_since: Option<Instant>,
}

impl Governor {
    /// Forgets the paths that are no longer probed.
    pub fn retain(&mut self, is_probed: impl Fn(&str) -> bool) {
        self.shortest.retain(|path, _| is_probed(path));
    }

    /// Whether a probe shows that there is no queue, so that the other probes of its round do not matter.
    pub fn is_clear(&self, probe: &Probe) -> bool {
        let tolerated = TOLERANCE + self.cpu_delay();
        self.shortest
            .get(&probe.path)
            .is_none_or(|shortest| probe.round_trip <= *shortest + *shortest / 8 + tolerated)
    }

    /// Takes an estimate of how long a round trip has waited for CPUs.
    pub fn add_local(&mut self, delay: Duration) {
        self.local.truncate(LOCAL_DELAYS - 1);
        self.local.push_front(delay);
    }

    /// How much busy CPUs may add to a round trip. The longest delay does not count, because any machine stalls once.
    pub fn cpu_delay(&self) -> Duration {
        let mut local = Vec::from_iter(self.local.iter().copied());
        local.sort_unstable();
        local.into_iter().nth_back(1).unwrap_or_default()
    }

    /// Takes a round of probes, and the bytes since the previous one. Returns the rate in bytes per second, if it is limited.
    pub fn update(&mut self, now: Instant, probes: &[Probe], bytes: u64) -> Option<u64> {
        let Averages { throughput, allowed } = self.update_averages(now, bytes);
        let has_queue = self.observe(now, probes);
        self.phase = match self.phase {
            Phase::Draining { capacity, .. } if !has_queue => Phase::Rising { since: now, capacity },
            // The link has carried what was allowed, so the queue may be a burst of others. It must not wear the rate down.
            Phase::Rising { capacity, .. } if has_queue && throughput >= CARRIED * allowed => {
                let least = (0.95 * capacity).max(capacity.min(self.peak / 4.0));
                Phase::Draining { since: now, capacity: throughput.max(least) }
            }
            Phase::Unlimited | Phase::Rising { .. } if has_queue && throughput > FLOOR => {
                self.peak = throughput;
                Phase::Draining { since: now, capacity: throughput }
            }
            Phase::Rising { since, .. } if now - since >= LIFT_AFTER => Phase::Unlimited,
            phase => phase,
        };
        self.rate = self.phase.rate(now);
        self.rate.map(|rate| rate as u64)
    }

    /// Records a round of probes. Returns whether a queue stands.
    fn observe(&mut self, now: Instant, probes: &[Probe]) -> bool {
        let is_delayed = !probes.is_empty() && !probes.iter().any(|probe| self.is_clear(probe));
        if is_delayed {
            self.delayed_since.get_or_insert(now);
        }
        let is_foreign = is_delayed && self.delayed_since.is_some_and(|since| now - since >= FOREIGN_AFTER);
        for Probe { path, round_trip } in probes {
            let shortest = self.shortest.entry(path.clone()).or_insert(*round_trip);
            if is_foreign || *round_trip < *shortest {
                *shortest = *round_trip;
            }
        }
        if is_delayed && !is_foreign {
            self.delayed_rounds += 1;
        } else {
            self.delayed_rounds = 0;
            self.delayed_since = None;
        }
        self.delayed_rounds >= CONFIRMING_ROUNDS
    }

    fn update_averages(&mut self, now: Instant, bytes: u64) -> Averages {
        let last = self.progress.back().copied().unwrap_or(Progress { at: now, moved: 0.0, allowed: 0.0 });
        let allowed = self.rate.map_or(bytes as f64, |rate| rate * (now - last.at).as_secs_f64());
        let newest = Progress { at: now, moved: last.moved + bytes as f64, allowed: last.allowed + allowed };
        while self.progress.len() > 1 && now - self.progress[0].at > AVERAGED {
            self.progress.pop_front();
        }
        let oldest = self.progress.front().copied().filter(|oldest| oldest.at < now);
        self.progress.push_back(newest);
        let Some(oldest) = oldest else { return Averages::default() };
        let seconds = (now - oldest.at).as_secs_f64();
        Averages {
            throughput: (newest.moved - oldest.moved) / seconds,
            allowed: (newest.allowed - oldest.allowed) / seconds,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link with a queue, and senders that want ten times its capacity.
    struct Link {
        governor: Governor,
        now: Instant,
        capacity: f64,
        delays: [f64; 2],
        queued: f64,
        rate: Option<u64>,
    }

    /// The longest queue in seconds, and the share of the capacity that was used.
    #[derive(Debug)]
    struct Outcome {
        longest_queue: f64,
        utilization: f64,
    }

    impl Link {
        fn new(capacity: f64) -> Self {
            let governor = Governor::default();
            let mut link =
                Self { governor, now: Instant::now(), capacity, delays: [0.002; 2], queued: 0.0, rate: None };
            link.probe(0);
            link
        }

        fn probe(&mut self, bytes: u64) {
            let probe = |(path, delay): (usize, &f64)| Probe {
                path: path.to_string(),
                round_trip: Duration::from_secs_f64(delay + self.queued / self.capacity),
            };
            let probes: Vec<_> = self.delays.iter().enumerate().map(probe).collect();
            self.rate = self.governor.update(self.now, &probes, bytes);
        }

        fn run(&mut self, seconds: f64) -> Outcome {
            let mut elapsed = 0.0;
            let mut delivered = 0.0;
            let mut longest_queue = 0.0_f64;
            while elapsed < seconds {
                let round = (self.delays[0].min(self.delays[1]) + self.queued / self.capacity).max(0.02);
                let offered = round * self.rate.map_or(10.0 * self.capacity, |rate| rate as f64);
                // TCP stops at the end of a queue of 250 ms.
                let sent = offered.min((round + 0.25) * self.capacity - self.queued);
                let left = (self.queued + sent).min(round * self.capacity);
                self.queued += sent - left;
                delivered += left;
                elapsed += round;
                longest_queue = longest_queue.max(self.queued / self.capacity);
                self.now += Duration::from_secs_f64(round);
                self.probe(sent as u64);
            }
            Outcome { longest_queue, utilization: delivered / elapsed / self.capacity }
        }
    }

    #[test]
    fn the_queue_stays_short_and_the_link_stays_busy() {
        for capacity in [1e6, 12e6, 120e6] {
            let mut link = Link::new(capacity);
            link.run(6.0);
            let outcome = link.run(60.0);
            assert!(outcome.longest_queue < 0.06 && outcome.utilization > 0.8, "{capacity}: {outcome:?}");
        }
    }

    #[test]
    fn a_busy_cpu_that_delays_most_probes_causes_no_limit() {
        let mut governor = Governor::default();
        let began = Instant::now();
        for (round, millis) in (0..1_000).zip([1, 15, 80, 30, 45].into_iter().cycle()) {
            let probe = Probe { path: String::new(), round_trip: Duration::from_millis(millis) };
            assert_eq!(governor.update(began + round * Duration::from_millis(40), &[probe], 1 << 20), None);
        }
    }

    /// Delays of 0 to 150 ms in no particular order, of which few are below the tolerance.
    fn cpu_delay(draw: u64) -> Duration {
        Duration::from_millis((draw * draw + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15) % 151)
    }

    #[test]
    fn overloaded_cpus_cause_no_limit_unless_a_longer_queue_stands() {
        let limited_rounds = |has_local_delays: bool, queue: Duration| {
            let mut governor = Governor::default();
            let mut now = Instant::now();
            let probe = |round_trip| [Probe { path: String::new(), round_trip }];
            governor.update(now, &probe(Duration::ZERO), 0);
            let is_limited = |round: &u64| {
                if has_local_delays {
                    governor.add_local(cpu_delay(2 * round));
                }
                let round_trip = queue + cpu_delay(2 * round + 1);
                now += round_trip;
                governor.update(now, &probe(round_trip), 1 << 20).is_some()
            };
            (1..1_000).filter(is_limited).count()
        };
        assert!(limited_rounds(false, Duration::ZERO) > 0);
        assert_eq!(limited_rounds(true, Duration::ZERO), 0);
        assert!(limited_rounds(true, Duration::from_millis(200)) > 0);
    }

    #[test]
    fn bursts_of_other_traffic_do_not_wear_the_rate_down() {
        let mut link = Link::new(12e6);
        for _ in 0..100 {
            link.queued += 0.2 * link.capacity;
            link.run(1.0);
        }
        assert!(link.rate.unwrap() > 1_000_000, "{:?}", link.rate);
    }

    #[test]
    fn one_slow_path_costs_nothing_and_a_longer_route_is_accepted() {
        let mut link = Link::new(12e6);
        link.run(6.0);
        link.delays[0] = 0.3;
        assert!(link.run(10.0).utilization > 0.8);
        link.delays = [0.05; 2];
        link.run(10.0);
        let outcome = link.run(30.0);
        assert!(outcome.utilization > 0.8, "{outcome:?}");
    }
}
