//! What both ends of a resumable task share: each keeps its messages until the other acknowledges them.
//!
//! The protocol is in `docs/reference/tasks.md`. This module does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

/// An end sends no further message while its unacknowledged ones have this [`weight`].
pub const WINDOW: usize = 2 * 1024 * 1024;
/// An end acknowledges once it has consumed this weight.
pub const ACKNOWLEDGE_AFTER: usize = WINDOW / 4;
/// What a task adds to the window for its inputs once they flow. The total fills 400 Mbit/s at a round trip of 100 ms.
pub const EXTRA_WINDOW: usize = 4 * 1024 * 1024;
/// How long a task waits after its caller has disconnected, and the most that a caller behind a proxy can ask for.
pub const DISCONNECT_GRACE: Duration = Duration::from_secs(2);
/// See [`DISCONNECT_GRACE`].
pub const LONGEST_DISCONNECT_GRACE: Duration = Duration::from_secs(15);
/// How long a task waits for its caller, and a caller tries to resume it.
pub const RESUME_WITHIN: Duration = Duration::from_mins(2);

/// About the memory that a message of this encoded length takes.
pub const fn weight(encoded_len: usize) -> usize {
    encoded_len + 512
}

/// A point in the messages of one direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Position {
    /// The number of the last message. The first has number 1.
    pub sequence: u64,
    /// The weight of all messages up to it.
    pub weight: usize,
}

impl Position {
    /// Moves past one more message.
    pub fn advance(&mut self, weight: usize) {
        self.sequence += 1;
        self.weight += weight;
    }
}

/// The messages that the other end has not acknowledged.
#[derive(Debug)]
pub struct Replay<T> {
    kept: VecDeque<(T, usize)>,
    weight: usize,
    window: usize,
    acknowledged: u64,
    /// How many of the kept messages were sent on the current connection.
    sent: usize,
}

impl<T> Default for Replay<T> {
    fn default() -> Self {
        Self { kept: VecDeque::new(), weight: 0, window: WINDOW, acknowledged: 0, sent: 0 }
    }
}

impl<T> Replay<T> {
    /// Whether the window has space for another message.
    pub fn has_space(&self) -> bool {
        self.weight < self.window
    }

    /// Makes the window `extra` larger than [`WINDOW`].
    pub fn widen(&mut self, extra: usize) {
        self.window = WINDOW + extra;
    }

    /// The number of the last acknowledged message.
    pub fn acknowledged(&self) -> u64 {
        self.acknowledged
    }

    /// The number of the last message.
    pub fn last(&self) -> u64 {
        self.acknowledged + self.kept.len() as u64
    }

    /// Adds the next message.
    pub fn push(&mut self, message: T, weight: usize) {
        self.weight += weight;
        self.kept.push_back((message, weight));
    }

    /// Marks the next message as sent, and returns it with its number.
    pub fn next_unsent(&mut self) -> Option<(u64, &T)> {
        let (message, _) = self.kept.get(self.sent)?;
        self.sent += 1;
        Some((self.acknowledged + self.sent as u64, message))
    }

    /// Forgets the messages up to `sequence`.
    pub fn acknowledge(&mut self, sequence: u64) {
        while self.acknowledged < sequence
            && let Some((_, weight)) = self.kept.pop_front()
        {
            self.acknowledged += 1;
            self.weight -= weight;
            self.sent = self.sent.saturating_sub(1);
        }
    }

    /// Marks all kept messages as unsent, for a new connection.
    pub fn rewind(&mut self) {
        self.sent = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unacknowledged_messages_are_sent_again() {
        let mut replay = Replay::default();
        for (sequence, message) in (1..).zip("abcd".chars()) {
            assert!(replay.has_space());
            replay.push(message, WINDOW / 4);
            assert_eq!(replay.next_unsent(), Some((sequence, &message)));
        }
        assert!(!replay.has_space());
        replay.acknowledge(1);
        assert!(replay.has_space() && replay.next_unsent().is_none());
        replay.rewind();
        assert_eq!(replay.next_unsent(), Some((2, &'b')));
        replay.acknowledge(3);
        replay.acknowledge(2);
        assert_eq!(replay.next_unsent(), Some((4, &'d')));
    }
}
