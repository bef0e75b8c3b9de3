//! Child processes, and process information from `/proc`.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_wait::blocking::try_for;

/// A child process that is killed when it is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
}

impl Process {
    /// Starts a program and appends its output to a log file.
    pub fn start(mut command: Command, log: &Path) -> Self {
        let file = || {
            fs::File::options().create(true).append(true).open(log).expect("the test's folder is writable")
        };
        let child = command.stdin(Stdio::null()).stdout(file()).stderr(file()).spawn();
        Self { child: child.expect("the binary under test can be started") }
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) {
        // The process may have exited already.
        let _ = kill(Pid::from_raw(self.child.id().cast_signed()), signal);
    }

    /// Kills the process with SIGKILL and waits until it exits.
    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        // The wait cannot block for long after SIGKILL.
        let _ = self.child.wait();
    }

    /// Sends SIGTERM and waits until the process exits. Returns its exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        self.signal(Signal::SIGTERM);
        self.child.wait().ok().and_then(|status| status.code())
    }

    /// Sends SIGTERM, and kills the process if it has not exited within `grace`.
    pub fn end_within(mut self, grace: Duration) {
        if self.has_ended() {
            return;
        }
        self.signal(Signal::SIGCONT);
        self.signal(Signal::SIGTERM);
        let _ = try_for(grace, || self.has_ended());
    }

    /// Waits until the process exits. Returns its exit code.
    pub fn wait(&mut self) -> Option<i32> {
        self.child.wait().ok().and_then(|status| status.code())
    }

    /// Whether the process has exited.
    pub fn has_ended(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(Some(_)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The id of a reaped process may have been reused.
        if !self.has_ended() {
            self.signal(Signal::SIGCONT);
            self.kill();
        }
    }
}

/// Whether a process exists and is not a zombie.
pub fn alive(pid: i32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    stat.rsplit_once(')').is_some_and(|(_, rest)| !rest.trim_start().starts_with('Z'))
}

/// The ids and command lines of all processes whose environment names this sandbox.
pub fn children_of(sandbox_id: &str) -> Vec<(i32, String)> {
    let marker = format!("SANDKEEPER_SANDBOX_ID={sandbox_id}");
    let Ok(folder) = fs::read_dir("/proc") else { return Vec::new() };
    folder
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse::<i32>().ok())
        .filter(|pid| alive(*pid))
        .filter_map(|pid| {
            let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
            let named = environment.split(|byte| *byte == 0).any(|variable| variable == marker.as_bytes());
            let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            named.then(|| (pid, String::from_utf8_lossy(&line).replace('\0', " ").trim().to_owned()))
        })
        .collect()
}

/// The resident memory of a process in bytes, or 0 if it is gone.
pub fn resident_bytes(pid: u32) -> u64 {
    memory(pid, "VmRSS:")
}

/// The peak resident memory of a process in bytes, or 0 if it is gone.
pub fn peak_resident_bytes(pid: u32) -> u64 {
    memory(pid, "VmHWM:")
}

fn memory(pid: u32, key: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let kilobytes = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) * 1024
}

/// The CPU time of a process, accurate to 10 ms, or zero if it is gone.
pub fn processor_time(pid: u32) -> Duration {
    Duration::from_micros(sandkeeper_load::Used::by(pid).map_or(0, |used| used.cpu_micros))
}

/// The number of open file descriptors of a process, or 0 if it is gone.
pub fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}

/// The size of the files below a directory. Files that a running process removes meanwhile do not count.
pub fn bytes_in(directory: &Path) -> u64 {
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => bytes_in(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    fs::read_dir(directory).into_iter().flatten().flatten().map(size).sum()
}
