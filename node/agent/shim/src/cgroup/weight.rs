//! A sandbox's share of CPUs that are all busy. It follows the reservation, and one overcommitted CPU has the kernel's
//! default weight. The groups above the sandboxes keep that default, so together they do not starve the agent or the shims.

use sandkeeper_agent_base::spec::SandboxSpec;

/// The control file of version 1, and its highest value.
pub const SHARES: &str = "cpu.shares";
pub const MAX_SHARES: u64 = 262_144;
/// The same for version 2.
pub const WEIGHT: &str = "cpu.weight";
pub const MAX_WEIGHT: u64 = 10_000;

/// A sandbox without a CPU limit reserves nothing. It gets the CPU time that is left, and this much keeps it responsive.
const UNRESERVED_MILLIS: u64 = 100;

/// The kernel balances its CPUs only roughly, so with an exact weight a sandbox that reserves its whole limit gets about 87% of
/// it. A higher weight takes nothing from the reservations of others, because the limit still holds.
const FULL_RESERVATION_FACTOR: u64 = 2;

fn millis(spec: &SandboxSpec) -> u64 {
    let reserved = spec.needs().cpu_millis;
    if spec.cpu_millis == 0 {
        UNRESERVED_MILLIS
    } else if reserved < spec.cpu_millis {
        reserved
    } else {
        reserved.saturating_mul(FULL_RESERVATION_FACTOR)
    }
}

/// The value of [`SHARES`].
pub(super) fn shares(spec: &SandboxSpec) -> u64 {
    (millis(spec).saturating_mul(1_024) / 1_000).clamp(2, MAX_SHARES)
}

/// The value of [`WEIGHT`].
pub(super) fn weight(spec: &SandboxSpec) -> u64 {
    (millis(spec) / 10).clamp(1, MAX_WEIGHT)
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::spec::Reservation;

    use super::*;

    #[test]
    fn the_weight_follows_the_reservation_within_the_range_of_the_kernel() {
        for (cpu_millis, reserved, expected) in [
            (1_000, None, [2_048, 200]),
            (1_000, Some(1_000), [2_048, 200]),
            (1_000, Some(50), [51, 5]),
            (1_000, Some(1), [2, 1]),
            (0, None, [102, 10]),
            (u64::MAX, None, [MAX_SHARES, MAX_WEIGHT]),
        ] {
            let reservation = reserved.map(|cpu_millis| Reservation { cpu_millis, memory_bytes: 0 });
            let spec = SandboxSpec { cpu_millis, reservation, ..SandboxSpec::default() };
            assert_eq!([shares(&spec), weight(&spec)], expected);
        }
    }
}
