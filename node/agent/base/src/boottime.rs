//! Instants on CLOCK_BOOTTIME, which never jumps and keeps counting while the host is suspended.

use std::fmt;
use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

const SECOND: u64 = sandkeeper_vocabulary::nanos::SECOND.unsigned_abs();

/// Nanoseconds since this host booted. Only valid within one boot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct BootTime(pub u64);

impl BootTime {
    /// The time now.
    ///
    /// # Panics
    /// If the kernel has no CLOCK_BOOTTIME, which every Linux since 2.6.39 has.
    pub fn now() -> Self {
        let now = clock_gettime(ClockId::CLOCK_BOOTTIME).expect("every supported kernel has CLOCK_BOOTTIME");
        Self(u64::try_from(now.tv_sec()).unwrap_or(0) * SECOND + u64::try_from(now.tv_nsec()).unwrap_or(0))
    }

    /// This time plus `nanos`. A negative number counts as zero.
    pub fn after_nanos(self, nanos: i64) -> Self {
        Self(self.0.saturating_add(u64::try_from(nanos).unwrap_or(0)))
    }

    /// This time plus `duration`.
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// The time left until `later`, or zero if it has passed.
    pub fn until(self, later: Self) -> Duration {
        Duration::from_nanos(later.0.saturating_sub(self.0))
    }
}

impl fmt::Display for BootTime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:09}s", self.0 / SECOND, self.0 % SECOND)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_offset_counts_as_zero() {
        assert_eq!(BootTime(5).after_nanos(-7), BootTime(5));
        assert_eq!(BootTime(5).after_nanos(7), BootTime(12));
        assert_eq!(BootTime(u64::MAX).after_nanos(7), BootTime(u64::MAX));
        assert_eq!(BootTime(9).until(BootTime(5)), Duration::ZERO);
    }

    #[test]
    fn the_clock_advances() {
        let first = BootTime::now();
        assert!(BootTime::now() >= first);
    }
}
