//! The recent values of something, by revision.

use std::collections::VecDeque;

/// Values, each with its first revision.
#[derive(Clone, Debug)]
pub struct Versions<T> {
    list: VecDeque<(u64, T)>,
    /// Whether older values were pruned.
    forgotten: bool,
}

/// The value at a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At<T> {
    /// The value is known.
    Value(T),
    /// There was no value yet.
    Nothing,
    /// The revision was pruned.
    Forgotten,
}

impl<T> Default for Versions<T> {
    fn default() -> Self {
        Self { list: VecDeque::new(), forgotten: false }
    }
}

impl<T> Versions<T> {
    /// Sets the value from `revision` on. Revisions must not decrease.
    pub fn push(&mut self, revision: u64, value: T) {
        if self.list.back().is_some_and(|(last, _)| *last == revision) {
            self.list.pop_back();
        }
        self.list.push_back((revision, value));
    }

    /// The current value.
    pub fn last(&self) -> Option<&T> {
        self.list.back().map(|(_, value)| value)
    }

    /// The value at a revision.
    pub fn at(&self, revision: u64) -> At<&T> {
        let after = self.list.partition_point(|(from, _)| *from <= revision);
        match after.checked_sub(1) {
            Some(index) => At::Value(&self.list[index].1),
            None if self.forgotten => At::Forgotten,
            None => At::Nothing,
        }
    }

    /// All values in an inclusive range of revisions. `None` if they were pruned.
    pub fn between(&self, from: u64, to: u64) -> Option<Vec<Option<&T>>> {
        let first = match self.at(from) {
            At::Value(value) => Some(value),
            At::Nothing => None,
            At::Forgotten => return None,
        };
        let later = self.list.iter().filter(|(revision, _)| *revision > from && *revision <= to);
        Some(std::iter::once(first).chain(later.map(|(_, value)| Some(value))).collect())
    }

    /// Prunes the history before a revision.
    pub fn forget_before(&mut self, revision: u64) {
        while self.list.get(1).is_some_and(|(from, _)| *from <= revision) {
            self.list.pop_front();
            self.forgotten = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_available_by_revision_until_pruned() {
        let mut versions = Versions::default();
        versions.push(3, 'a');
        versions.push(3, 'b');
        versions.push(7, 'c');
        assert_eq!((versions.at(2), versions.at(3)), (At::Nothing, At::Value(&'b')));
        assert_eq!((versions.at(6), versions.at(9)), (At::Value(&'b'), At::Value(&'c')));
        assert_eq!(versions.between(1, 7).unwrap(), [None, Some(&'b'), Some(&'c')]);
        assert_eq!(versions.between(4, 6).unwrap(), [Some(&'b')]);
        versions.forget_before(7);
        assert_eq!((versions.at(6), versions.at(7)), (At::Forgotten, At::Value(&'c')));
        assert_eq!(versions.between(6, 8), None);
    }
}
