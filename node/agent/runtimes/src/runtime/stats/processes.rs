//! Sums up the processes of a process sandbox from /proc, where no control group counts for it.

use std::collections::HashSet;
use std::io;
use std::time::Duration;

use procfs::process::{Process, Stat};
use sandkeeper_agent_shim::{ShimProcess, ShimSpec, find_members};

use super::Sample;

/// Pages that processes share are counted for each of them. Blocks.
pub(super) fn sample(
    spec: &ShimSpec,
    shim: ShimProcess,
    marked: Option<&HashSet<i32>>,
) -> io::Result<Sample> {
    let reaped = |stat: &Stat| (stat.cutime + stat.cstime) as u64;
    // The shim reaps the sandbox's orphans, but is no part of it.
    let mut ticks = reaped(&Process::new(shim.pid).and_then(|shim| shim.stat()).map_err(io::Error::other)?);
    let mut pages = 0;
    let mut tasks = 0;
    for member in find_members(spec, Some(shim), marked)? {
        let stat = member.stat;
        ticks += stat.utime + stat.stime + reaped(&stat);
        pages += stat.rss;
        tasks += stat.num_threads as u64;
    }
    Ok(Sample {
        cpu_time: Some(Duration::from_millis(ticks * 1_000 / procfs::ticks_per_second())),
        memory_bytes: Some(pages * procfs::page_size()),
        tasks: Some(tasks),
        ..Sample::default()
    })
}
