//! Sums up the processes of a sandbox from /proc, where no control group counts for it.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use procfs::process::{Process, Stat, all_processes};

use super::{Sample, Subject};

/// Pages that processes share are counted for each of them. Blocks.
pub(super) fn sample(subject: Subject) -> io::Result<Sample> {
    let root = Process::new(subject.root).and_then(|root| root.stat()).map_err(io::Error::other)?;
    let mut children: HashMap<i32, Vec<Stat>> = HashMap::new();
    // A process that has exited meanwhile has no stat.
    for stat in all_processes().map_err(io::Error::other)?.filter_map(|process| process.ok()?.stat().ok()) {
        children.entry(stat.ppid).or_default().push(stat);
    }
    let (mut ticks, mut pages, mut tasks) = (0, 0, 0);
    let mut pending = vec![root];
    while let Some(stat) = pending.pop() {
        ticks += (stat.cutime + stat.cstime) as u64;
        // A shim collects the sandbox's orphans, but is no part of it.
        if stat.pid != subject.root || stat.pid == subject.member {
            ticks += stat.utime + stat.stime;
            pages += stat.rss;
            tasks += stat.num_threads as u64;
        }
        pending.extend(children.remove(&stat.pid).unwrap_or_default());
    }
    Ok(Sample {
        cpu_time: Some(Duration::from_millis(ticks * 1_000 / procfs::ticks_per_second())),
        memory_bytes: Some(pages * procfs::page_size()),
        tasks: Some(tasks),
        ..Sample::default()
    })
}
