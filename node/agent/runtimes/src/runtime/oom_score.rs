//! The order in which the kernel's OOM killer takes the processes of sandboxes.
//!
//! The kernel adds a process's `oom_score_adj` to its share of the memory in thousandths, and kills the highest sum.
//! Without a memory limit, the workload and tasks get 1000. With one, tasks get less than 1000 minus the limit's share, so
//! their sum stays below 1000.
//!
//! When a sandbox reaches its own limit, the kernel counts shares of that limit. Tasks must then rank far above the
//! workload, and that above the supervisor. This takes most of the range, so a limit counts only up to [`MAX_SHARE`].
//!
//! Where memory is overcommitted, the reservations matter more. All processes of such a sandbox get the score of
//! [`within_reservation`], so the sum of one that exceeds the reservation is above all that do not.

use std::sync::LazyLock;

use sandkeeper_agent_base::spec::{Overcommit, SandboxSpec};
use sandkeeper_agent_shim::cgroup::Hierarchy;

use crate::supply;

const MAX: i32 = 1_000;
/// How far tasks are above the workload, if the supervisor's score is 0.
const TASK_DISTANCE: i32 = 800;
/// A task with a larger share of the host's memory can rank above a small process without a limit.
const MAX_SHARE: i32 = 150;

/// A container would inherit containerd's score, often -999, and be killed last. A process cannot go below a positive
/// score that it started with, though.
pub(super) static SUPERVISOR: LazyLock<i32> = LazyLock::new(|| {
    let own =
        std::fs::read_to_string("/proc/self/oom_score_adj").ok().and_then(|text| text.trim().parse().ok());
    own.unwrap_or(0_i32).max(0)
});

pub(super) fn of_workload(sandbox: &SandboxSpec, hierarchy: &Hierarchy) -> i32 {
    if sandbox.memory_bytes == 0 {
        return MAX;
    }
    let supplies = supply::memory(hierarchy.enclosing_memory_group().as_deref());
    let total = supplies.iter().map(|one| one.total).min().unwrap_or(u64::MAX);
    if sandbox.overcommit() == Overcommit::Memory {
        return within_reservation(sandbox.needs().memory_bytes, total);
    }
    with_limit(sandbox.memory_bytes, total)
}

/// `bytes` in thousandths of `total`.
fn share(bytes: u64, total: u64) -> i32 {
    bytes.saturating_mul(1_000).div_ceil(total.max(1)).min(1_000) as i32
}

fn with_limit(limit: u64, total: u64) -> i32 {
    (*SUPERVISOR + MAX - 1 - TASK_DISTANCE - share(limit, total).min(MAX_SHARE)).min(MAX)
}

/// The highest score with which a process that uses at most `reserved` has a sum below 1000. It stays above that of any
/// workload that reserves its limit.
pub(crate) fn within_reservation(reserved: u64, total: u64) -> i32 {
    (MAX - 1 - share(reserved, total)).max(*SUPERVISOR + MAX - TASK_DISTANCE).min(MAX)
}

/// What replaces `score` while its sandbox exceeds its reservation, so that even a small process ranks above all within one.
/// The supervisor keeps its lower score.
pub(crate) fn beyond_reservation(score: i32) -> i32 {
    if score > *SUPERVISOR { MAX } else { score }
}

/// The score of commands, build steps and cases beside a workload with this score.
pub(super) fn of_tasks(workload: i32) -> i32 {
    match workload - *SUPERVISOR {
        // Release 0.2.0 or earlier has started the container.
        ..=0 => MAX,
        // The workload has no limit, or is overcommitted.
        above if above >= MAX - TASK_DISTANCE => workload,
        above => (above + TASK_DISTANCE).clamp(workload.min(MAX), MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_within_a_limit_ranks_below_any_without_one() {
        assert_eq!(of_tasks(MAX), MAX);
        for share in 1..=MAX {
            assert!(of_tasks(with_limit(share as u64, 1_000)) + share.min(MAX_SHARE) < MAX, "{share}");
        }
    }

    #[test]
    fn a_process_beyond_its_reservation_ranks_above_any_within_one() {
        let sum = |reserved: i32, used: i32| of_tasks(within_reservation(reserved as u64, 1_000)) + used;
        for reserved in 1..TASK_DISTANCE - *SUPERVISOR {
            assert!(sum(reserved, reserved) < sum(10, 11), "{reserved}");
        }
    }

    #[test]
    fn tasks_rank_far_above_the_workload_under_any_limit() {
        for limit in [1, 100, 500, 999, 1_000, 2_000] {
            let workload = with_limit(limit, 1_000);
            assert!(workload - *SUPERVISOR > 40, "{limit}");
            assert!(of_tasks(workload) - workload >= 800 - *SUPERVISOR, "{limit}");
        }
    }
}
