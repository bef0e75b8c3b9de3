//! A file system of our own whose power can be cut.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};
use std::thread::JoinHandle;

use test_disks::{FileSystem, LoopDisk};
use test_wait::LONG;
use test_wait::blocking::eventually_for;

use super::oracle::Line;
use super::*;

/// A process that works on the file system, and its output.
pub(super) struct Running {
    child: Child,
    listener: Option<JoinHandle<()>>,
    lines: Arc<parking_lot::Mutex<Vec<String>>>,
}

impl Running {
    fn start(mut command: Command) -> Self {
        // In a process group of its own: it may be a program that runs the victim.
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0).spawn();
        let mut child = child.unwrap_or_else(|error| panic!("{command:?}: {error}"));
        let output = BufReader::new(child.stdout.take().unwrap());
        let lines = Arc::new(parking_lot::Mutex::new(Vec::new()));
        let heard = Arc::clone(&lines);
        let listener = std::thread::spawn(move || {
            for line in output.lines().map_while(Result::ok) {
                heard.lock().push(line);
            }
        });
        Self { child, listener: Some(listener), lines }
    }

    /// The number of lines that it has printed.
    pub(super) fn printed(&self) -> usize {
        self.lines.lock().len()
    }

    pub(super) fn has_ended(&mut self) -> bool {
        self.child.try_wait().unwrap().is_some()
    }

    /// Kills it and its children, and returns its output.
    fn kill(mut self) -> Vec<Line> {
        self.kill_all();
        self.listener.take().unwrap().join().unwrap();
        let lines = std::mem::take(&mut *self.lines.lock());
        lines.iter().filter_map(|line| Line::decode(line)).collect()
    }

    fn kill_all(&mut self) {
        // The group may be gone already.
        let group = format!("-{}", self.child.id());
        let _ = Command::new("kill").args(["-KILL", "--", &group]).stderr(Stdio::null()).status();
        self.child.wait().unwrap();
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if self.listener.is_some() {
            self.kill_all();
        }
    }
}

/// A file system of our own, and the process that works on it. Both are gone when this is dropped.
pub(super) struct Machine {
    // Declared first, because the process must exit before the disk is dropped.
    running: Option<Running>,
    disk: LoopDisk,
}

impl Machine {
    pub(super) fn new(kind: FileSystem) -> Self {
        Self { running: None, disk: LoopDisk::new(kind, 400 << 20) }
    }

    /// Where the log is.
    pub(super) fn log(&self) -> PathBuf {
        self.disk.path().join("log")
    }

    pub(super) fn start(&mut self, command: Command) {
        self.running = Some(Running::start(command));
    }

    /// Waits until the process satisfies `is`.
    pub(super) fn wait(&mut self, what: &str, mut is: impl FnMut(&mut Running) -> bool) {
        let running = self.running.as_mut().expect("it was started");
        eventually_for(2 * LONG, what, || is(running));
    }

    /// Drops all unsynced data at once. Returns the process's output.
    pub(super) fn cut(&mut self) -> Vec<Line> {
        self.disk.cut_power();
        let printed = self.running.take().map_or_else(Vec::new, Running::kill);
        self.disk.remount();
        printed
    }
}
