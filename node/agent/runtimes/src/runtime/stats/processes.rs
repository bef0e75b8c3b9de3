//! Sums up the processes of a process sandbox from /proc, where no control group counts for it.

use std::io;
use std::time::Duration;

use procfs::process::{Process, Stat};
use sandkeeper_agent_shim::shim::{ShimProcess, ShimSpec, members};

use super::Sample;

/// Pages that processes share are counted for each of them. Blocks.
pub(super) fn sample(spec: &ShimSpec, shim: ShimProcess) -> io::Result<Sample> {
    let reaped = |stat: &Stat| (stat.cutime + stat.cstime) as u64;
    // The shim reaps the sandbox's orphans, but is no part of it.
    let mut ticks = reaped(&Process::new(shim.pid).and_then(|shim| shim.stat()).map_err(io::Error::other)?);
    let (mut pages, mut tasks) = (0, 0);
    for (stat, _) in members(spec, Some(shim))? {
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
