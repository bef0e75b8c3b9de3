//! The number and pace of a workload's clients.

use std::time::Duration;

/// The number and pace of a workload's clients.
#[derive(Clone, Debug)]
pub struct Mix {
    /// Clients that create, change and read. Every two share a namespace, and one of them multiplexes its writes.
    pub workers: usize,
    /// Clients that only get the names that workers compete for. They share their connections.
    pub readers: usize,
    /// Clients that create their sandboxes from a template.
    pub claimers: usize,
    /// Clients whose sandboxes write liveness logs.
    pub witnesses: usize,
    /// Clients of create streams.
    pub streams: usize,
    /// Watchers. Every second one has a filter, and the third keeps rereading old events.
    pub watchers: usize,
    /// Clients that run jobs.
    pub jobs: usize,
    /// Clients whose sandboxes have idle timeouts, and are paused when they expire.
    pub idlers: usize,
    /// Clients whose sandboxes have devices, and are resized. With any, an operator keeps changing the overcommit ratios.
    pub tenants: usize,
    /// Whether clients run commands. That needs real processes.
    pub commands: bool,
    /// Whether clients save containers and keep cluster images, if there are volumes.
    pub containers: bool,
    /// Whether an operator drains the process agents.
    pub drains: bool,
    /// Whether a mock agent replays stale messages.
    pub liar: bool,
    /// The mean extra pause between the steps of workers, claimers and streams. It also slows the observers.
    pub pause: Duration,
}

impl Mix {
    /// The mix of a campaign.
    pub const CAMPAIGN: Self = Self {
        workers: 16,
        readers: 0,
        claimers: 3,
        witnesses: 2,
        streams: 1,
        watchers: 4,
        jobs: 0,
        idlers: 0,
        tenants: 0,
        commands: true,
        containers: true,
        drains: true,
        liar: true,
        pause: Duration::ZERO,
    };

    /// Whether a worker uses the tight pool. The last third of the pairs does.
    pub(super) fn is_tight(&self, worker: usize) -> bool {
        let pairs = self.workers / 2;
        (pairs - (pairs + 1) / 3..pairs).contains(&(worker / 2))
    }

    /// Stretches an observer's interval, because slower clients change less.
    pub(super) fn stretch(&self, interval: Duration) -> Duration {
        (interval + self.pause * 20).min(interval * 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_third_of_the_pairs_use_the_tight_pool() {
        let tight = |workers| {
            let mix = Mix { workers, ..Mix::CAMPAIGN };
            (0..workers).filter(|worker| mix.is_tight(*worker)).count()
        };
        assert_eq!([1, 2, 4, 5, 16].map(tight), [0, 0, 2, 2, 6]);
    }
}
