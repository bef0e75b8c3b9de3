//! Measures the processes of a run through its `/proc`.

use std::io;
use std::time::Duration;

use procfs::process::all_processes;

/// The living processes at one moment, without process 1.
#[derive(Default)]
pub(super) struct Sample {
    pub(super) cpu_time: Duration,
    pub(super) memory: u64,
    pub(super) threads: u64,
    pub(super) major_faults: u64,
    /// See [`super::protocol::Report::active_time`].
    pub(super) is_active: bool,
}

impl Sample {
    pub(super) fn after(previous: &Self) -> io::Result<Self> {
        let mut sample = Self::default();
        let mut states = Vec::new();
        for process in all_processes().map_err(io::Error::other)?.flatten().filter(|process| process.pid != 1)
        {
            let Ok(stat) = process.stat() else { continue };
            let ticks = stat.utime + stat.stime + (stat.cutime + stat.cstime) as u64;
            sample.cpu_time += Duration::from_millis(ticks * 1_000 / procfs::ticks_per_second());
            sample.memory += stat.rss * procfs::page_size();
            sample.threads += stat.num_threads as u64;
            sample.major_faults += stat.majflt + stat.cmajflt;
            states.push(stat.state);
            if stat.num_threads > 1 && !states.contains(&'R') {
                let threads = process.tasks().into_iter().flatten().flatten();
                states.extend(threads.filter_map(|thread| Some(thread.stat().ok()?.state)));
            }
        }
        // The parent of a `vfork` has the state D too, for as long as its child likes.
        let is_paging = states.contains(&'D') && sample.major_faults > previous.major_faults;
        sample.is_active = is_paging || states.contains(&'R');
        Ok(sample)
    }
}
