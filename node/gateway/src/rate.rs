//! Bounds the rate of events from each address.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::num::NonZeroU32;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most addresses that a [`Rate`] remembers.
const MAX_ADDRESSES: usize = 65_536;

/// An IPv4 address, or the /64 of an IPv6 address, since one machine may have all of that.
pub(crate) fn client_of(remote: SocketAddr) -> IpAddr {
    match remote.ip().to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & !u128::from(u64::MAX)).into(),
        address @ IpAddr::V4(_) => address,
    }
}

/// Admits `count` events of each address at once, and as many again in each period.
pub(crate) struct Rate {
    period: Duration,
    /// The share of the period that one event uses.
    cost: Duration,
    /// When each address has its whole allowance again.
    refilled: Mutex<HashMap<IpAddr, Instant>>,
}

impl Rate {
    pub(crate) fn new(count: NonZeroU32, period: Duration) -> Self {
        Self { period, cost: period / count.get(), refilled: Mutex::default() }
    }

    /// Counts an event, unless that would exceed the rate.
    pub(crate) fn admit(&self, address: IpAddr) -> bool {
        self.update(address, |used| Some(used + self.cost).filter(|used| *used <= self.period))
    }

    /// Counts events that have already happened, up to the whole allowance.
    pub(crate) fn charge(&self, address: IpAddr, events: u32) {
        self.update(address, |used| Some(self.period.min(used + self.cost * events)));
    }

    fn update(&self, address: IpAddr, change: impl FnOnce(Duration) -> Option<Duration>) -> bool {
        let mut refilled = self.refilled.lock();
        let now = Instant::now();
        let used = refilled.get(&address).map_or(Duration::ZERO, |time| time.saturating_duration_since(now));
        let Some(used) = change(used) else { return false };
        if refilled.len() >= MAX_ADDRESSES {
            // Forget the lighter users. Freeing half of the table makes this rare.
            let mut times: Vec<_> = refilled.values().copied().collect();
            let median = *times.select_nth_unstable(MAX_ADDRESSES / 2).1;
            refilled.retain(|_, time| *time > median);
        }
        refilled.insert(address, now + used);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    fn address(number: usize) -> IpAddr {
        Ipv4Addr::from_bits(number as u32).into()
    }

    #[tokio::test(start_paused = true)]
    async fn each_address_has_a_burst_that_refills() {
        let rate = Rate::new(NonZeroU32::new(6).unwrap(), Duration::from_mins(1));
        let admitted = |number| (0..100).filter(|_| rate.admit(address(number))).count();
        assert_eq!((admitted(1), admitted(2)), (6, 6));
        rate.charge(address(1), 100);
        tokio::time::advance(Duration::from_secs(30)).await;
        rate.charge(address(2), 2);
        assert_eq!((admitted(1), admitted(2)), (3, 1));

        assert!((3..2 * MAX_ADDRESSES).all(|number| rate.admit(address(number))));
        assert!(rate.refilled.lock().len() <= MAX_ADDRESSES);
        assert_eq!(admitted(1), 0);
    }
}
