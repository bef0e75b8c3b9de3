//! Removes the sandboxes and mounts that outlive a cluster's agents.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use test_containerd::kill_and_thaw;
use test_disks::Leftovers;
use test_wait::blocking::try_for;
use tokio::signal::unix::{SignalKind, signal};

use crate::{LONG, alive};

/// Removes the processes, mounts and loop devices that agents left under a directory.
pub(crate) fn remove_leftovers(folder: &Path) {
    // Not even SIGKILL ends a process that waits for a frozen file system.
    Leftovers::under(folder).thaw();
    kill_shims(folder);
    Leftovers::clear(folder);
}

/// Also removes the leftovers under a directory when nextest ends the test, at its timeout or after Ctrl-C. No destructor runs
/// then, and the sandboxes would slow down all later tests.
pub(crate) fn remove_leftovers_at_timeout(folder: &Path) {
    static FOLDERS: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());
    // Other programs that use the harness handle their signals themselves.
    if std::env::var_os("NEXTEST").is_none() {
        return;
    }
    let mut folders = FOLDERS.lock();
    if folders.is_empty() {
        std::thread::spawn(|| {
            wait_for_termination().expect("a process can handle signals");
            FOLDERS.lock().iter().for_each(|folder| remove_leftovers(folder));
            std::process::exit(1);
        });
    }
    folders.push(folder.to_owned());
}

#[tokio::main(flavor = "current_thread")]
async fn wait_for_termination() -> std::io::Result<()> {
    let mut sigterm = signal(SignalKind::terminate())?;
    tokio::select! {
        _ = sigterm.recv() => Ok(()),
        interrupted = tokio::signal::ctrl_c() => interrupted,
    }
}

/// Kills every process whose command line or environment names a path in the directory. That includes an agent's shims
/// for tasks, jobs and egress, which name its data directory.
fn kill_shims(folder: &Path) {
    let folder = folder.to_string_lossy().into_owned();
    let _ = try_for(LONG, || {
        let Ok(processes) = std::fs::read_dir("/proc") else { return true };
        let left = processes
            .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
            .filter(|pid| {
                let read = |what| std::fs::read(format!("/proc/{pid}/{what}")).unwrap_or_default();
                let text = [read("cmdline"), read("environ")].concat();
                alive(*pid) && String::from_utf8_lossy(&text).contains(&folder) && *pid != own_pid()
            });
        let left: Vec<_> = left.collect();
        if left.is_empty() {
            return true;
        }
        // A container names no such path, and outlives its shim.
        let children = |pid: &i32| {
            std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default()
        };
        let children: String = left.iter().map(children).collect();
        left.into_iter()
            .chain(children.split_whitespace().filter_map(|pid| pid.parse().ok()))
            .for_each(kill_and_thaw);
        false
    });
}

fn own_pid() -> i32 {
    std::process::id().cast_signed()
}
