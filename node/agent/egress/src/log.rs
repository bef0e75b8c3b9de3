//! What a sandbox has tried to reach.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use sandkeeper_proto::v1::{self, EgressOutcome};
use sandkeeper_system::unix_time;

use crate::policy::Refusal;

const MAX_ENTRIES: usize = 512;
/// The most different refusals that wait for the audit log.
const MAX_REFUSALS: usize = 16;

/// Why a query, connection or request did not pass. The texts are for users.
#[derive(Clone, Debug)]
pub(crate) enum Stopped {
    /// A rule or a limit forbids it.
    Refused(String),
    /// The server could not be found, reached or verified.
    Failed(String),
}

impl Stopped {
    pub(crate) fn outcome(&self) -> EgressOutcome {
        match self {
            Self::Refused(_) => EgressOutcome::Refused,
            Self::Failed(_) => EgressOutcome::Failed,
        }
    }

    pub(crate) fn reason(&self) -> &str {
        let (Self::Refused(reason) | Self::Failed(reason)) = self;
        reason
    }
}

impl From<Refusal> for Stopped {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal.reason)
    }
}

/// A bounded log in memory. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Log(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    kept: VecDeque<v1::EgressLogEntry>,
    dropped: u64,
    recording: bool,
    /// The refusals that wait for the audit log.
    refusals: Vec<v1::EgressLogEntry>,
}

impl Log {
    /// Its current content.
    pub fn read(&self) -> v1::EgressLog {
        let Entries { kept, dropped, recording, .. } = &*self.0.lock();
        v1::EgressLog { entries: kept.iter().cloned().collect(), dropped: *dropped, recording: *recording }
    }

    /// Removes its content, and returns it.
    pub fn take(&self) -> v1::EgressLog {
        let Entries { kept, dropped, recording, .. } = &mut *self.0.lock();
        v1::EgressLog {
            entries: std::mem::take(kept).into(),
            dropped: std::mem::take(dropped),
            recording: *recording,
        }
    }

    /// The refusals since the last call. If there were too many different ones, the last entry counts the rest.
    pub fn take_refusals(&self) -> Vec<v1::EgressLogEntry> {
        std::mem::take(&mut self.0.lock().refusals)
    }

    /// Adds the content of another proxy's log.
    pub fn merge(&self, other: v1::EgressLog) {
        let log = &mut *self.0.lock();
        log.kept.extend(other.entries);
        log.kept.make_contiguous().sort_by_key(|entry| entry.time);
        let excess = log.kept.len().saturating_sub(MAX_ENTRIES);
        log.kept.drain(..excess);
        log.dropped += other.dropped + excess as u64;
        log.recording |= other.recording;
    }

    pub(crate) fn set_recording(&self, recording: bool) {
        self.0.lock().recording = recording;
    }

    /// Merges a repeat with its first occurrence, so that retries do not displace other entries.
    pub(crate) fn add(&self, mut entry: v1::EgressLogEntry) {
        let mut log = self.0.lock();
        if entry.outcome() == EgressOutcome::Refused {
            log.count_refusal(&entry);
        }
        let position = log.kept.iter().rposition(|kept| is_repeat(kept, &entry));
        let earlier = position.and_then(|index| log.kept.remove(index));
        entry.count = earlier.map_or(1, |earlier| earlier.count + 1);
        entry.time = unix_time::now_nanos();
        if log.kept.len() == MAX_ENTRIES {
            log.kept.pop_front();
            log.dropped += 1;
        }
        log.kept.push_back(entry);
    }
}

impl Entries {
    fn count_refusal(&mut self, entry: &v1::EgressLogEntry) {
        // The entry after the last regular one counts all refusals that do not fit.
        let index = self.refusals.iter().position(|kept| is_repeat(kept, entry)).unwrap_or(MAX_REFUSALS);
        if let Some(kept) = self.refusals.get_mut(index) {
            kept.count += 1;
        } else if self.refusals.len() < MAX_REFUSALS {
            self.refusals.push(v1::EgressLogEntry { count: 1, ..entry.clone() });
        } else {
            let reason = "further refusals; see `sandkeeper egress log`".to_owned();
            self.refusals.push(v1::EgressLogEntry { count: 1, reason, ..v1::EgressLogEntry::default() });
        }
    }
}

fn is_repeat(a: &v1::EgressLogEntry, b: &v1::EgressLogEntry) -> bool {
    (a.outcome, a.protocol, a.port, &a.host, &a.reason) == (b.outcome, b.protocol, b.port, &b.host, &b.reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_beyond_the_limit_are_only_counted() {
        let log = Log::default();
        log.add(v1::EgressLogEntry::default());
        for port in (1..=100).chain([1]) {
            log.add(v1::EgressLogEntry {
                port,
                outcome: EgressOutcome::Refused.into(),
                ..Default::default()
            });
        }
        let counts: Vec<_> = log.take_refusals().iter().map(|entry| entry.count).collect();
        assert_eq!(counts, [&[2][..], &[1; 15], &[84]].concat());
        assert_eq!(log.take_refusals(), []);
    }

    #[test]
    fn repeats_are_counted_and_the_oldest_entries_are_dropped() {
        let log = Log::default();
        for port in 1..=600 {
            log.add(v1::EgressLogEntry { port, ..v1::EgressLogEntry::default() });
            log.add(v1::EgressLogEntry::default());
        }
        let read = log.read();
        assert_eq!((read.entries.len(), read.dropped), (MAX_ENTRIES, 601 - MAX_ENTRIES as u64));
        assert_eq!(read.entries.last().unwrap().count, 600);
    }
}
