//! Ends an evicted sandbox faster than its neighbours grow. Everything here blocks.

use std::fs::File;
use std::io::Write as _;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_agent_shim::cgroup::Controller;
use sandkeeper_agent_shim::cgroup::weight::{MAX_SHARES, MAX_WEIGHT, SHARES, WEIGHT};

use super::Enclosure;

/// The processes and CPU controls of one generation. They are found before the eviction is planned, because the next
/// generation may have a group of the same name soon after.
#[derive(Debug)]
pub struct Victim {
    processes: Vec<Pid>,
    /// The open control files, with the values that give it all the CPU time that it can use.
    controls: Vec<(File, String)>,
}

impl Victim {
    /// Without control groups, it finds nothing, and the sandbox's shim ends it.
    pub fn find(enclosure: &Enclosure, sandbox_id: &str) -> Self {
        let groups = enclosure.hierarchy.memory_groups(sandbox_id);
        let processes = groups.iter().flat_map(|group| group.members().unwrap_or_default()).collect();
        let settings = [
            (SHARES, MAX_SHARES.to_string()),
            ("cpu.cfs_quota_us", "-1".to_owned()),
            (WEIGHT, MAX_WEIGHT.to_string()),
            ("cpu.max", "max".to_owned()),
        ];
        let open = |(name, value): (&str, String)| {
            let path = enclosure.hierarchy.parent(Controller::Cpu)?.join(sandbox_id).join(name);
            Some((File::options().write(true).open(path).ok()?, value))
        };
        Self { processes, controls: settings.into_iter().filter_map(open).collect() }
    }

    /// A process frees its memory on its own CPU time, of which a small weight among busy neighbours leaves little.
    pub fn kill(self) {
        for pid in self.processes {
            // It may have exited.
            let _ = kill(pid, Signal::SIGKILL);
        }
        for (mut file, value) in self.controls {
            // The group may be gone.
            let _ = file.write_all(value.as_bytes());
        }
    }
}
