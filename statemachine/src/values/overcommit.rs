//! Overcommit ratios, which turn a sandbox's limits into its reservation.

use std::fmt;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::values::resources::Resources;

/// The ratio 1, which reserves a limit in full.
const FULL: u32 = 1000;

/// The valid ratios, in thousandths.
pub(crate) const OVERCOMMIT_MILLIS: RangeInclusive<u32> = FULL..=1000 * FULL;

/// The ratios of a namespace, in thousandths. An allocation reserves its limit divided by the ratio. None: in full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Overcommit<T = u32> {
    /// The ratio for CPU.
    pub cpu_millis: Option<T>,
    /// The ratio for memory.
    pub memory_millis: Option<T>,
}

impl<T> Overcommit<T> {
    /// These ratios.
    pub fn new(cpu_millis: Option<T>, memory_millis: Option<T>) -> Self {
        Self { cpu_millis, memory_millis }
    }
}

impl Overcommit {
    /// The form that rules store, which has no bytes for the default.
    pub(crate) fn stored(self) -> Option<Self> {
        (self != Self::default()).then_some(self)
    }

    pub(crate) fn changed(self, change: Overcommit<Option<u32>>) -> Self {
        Self {
            cpu_millis: change.cpu_millis.unwrap_or(self.cpu_millis),
            memory_millis: change.memory_millis.unwrap_or(self.memory_millis),
        }
    }

    /// Only the ratios that reduce one of these limits, so that equal sandboxes with equal reservations share a queue.
    pub(crate) fn affecting(self, limits: Resources) -> Option<Self> {
        Self {
            cpu_millis: self.cpu_millis.filter(|ratio| *ratio > FULL && limits.cpu_millis > 0),
            memory_millis: self.memory_millis.filter(|ratio| *ratio > FULL && limits.memory_bytes > 0),
        }
        .stored()
    }

    /// A guest uses all of its memory sooner or later, so only its CPU is overcommitted.
    pub(crate) fn for_virtual_machine(self) -> Self {
        Self { memory_millis: None, ..self }
    }

    /// The limits divided by the ratios, rounded up.
    pub(crate) fn reserve(self, limits: Resources) -> Resources {
        let divide = |limit: u64, ratio: Option<u32>| {
            let ratio = ratio.unwrap_or(FULL).max(FULL);
            let share = (u128::from(limit) * u128::from(FULL)).div_ceil(ratio.into());
            u64::try_from(share).unwrap_or(limit)
        };
        Resources {
            cpu_millis: divide(limits.cpu_millis, self.cpu_millis),
            memory_bytes: divide(limits.memory_bytes, self.memory_millis),
        }
    }

    /// The largest limits whose reservation is at most `available`.
    pub(crate) fn largest_limits(self, available: Resources) -> Resources {
        let multiply = |amount: u64, ratio: Option<u32>| {
            let limit = u128::from(amount) * u128::from(ratio.unwrap_or(FULL)) / u128::from(FULL);
            u64::try_from(limit).unwrap_or(u64::MAX)
        };
        Resources {
            cpu_millis: multiply(available.cpu_millis, self.cpu_millis),
            memory_bytes: multiply(available.memory_bytes, self.memory_millis),
        }
    }
}

/// Each ratio after a comma, to follow the other rules of a quota.
impl fmt::Display for Overcommit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, ratio) in [("CPU", self.cpu_millis), ("memory", self.memory_millis)] {
            if let Some(ratio) = ratio {
                write!(f, ", {name} overcommit {}", f64::from(ratio) / f64::from(FULL))?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_is_rounded_up_and_no_limit_reserves_nothing() {
        let ratios = Overcommit::new(Some(3000), Some(1500));
        let reserve = |cpu_millis, memory_bytes| ratios.reserve(Resources { cpu_millis, memory_bytes });
        assert_eq!(reserve(1000, 300), Resources { cpu_millis: 334, memory_bytes: 200 });
        assert_eq!(reserve(1, 0), Resources { cpu_millis: 1, memory_bytes: 0 });
        assert_eq!(reserve(0, u64::MAX).memory_bytes, u64::MAX / 3 * 2);
        assert_eq!(ratios.to_string(), ", CPU overcommit 3, memory overcommit 1.5");
    }

    #[test]
    fn the_largest_limit_fits_and_the_next_does_not() {
        for ratio in [1000, 1001, 2500, 1_000_000] {
            let ratios = Overcommit::new(Some(ratio), None);
            let most = ratios.largest_limits(Resources { cpu_millis: 777, memory_bytes: 5 });
            assert_eq!(ratios.reserve(most), Resources { cpu_millis: 777, memory_bytes: 5 });
            assert_eq!(ratios.reserve(Resources { cpu_millis: most.cpu_millis + 1, ..most }).cpu_millis, 778);
        }
    }
}
