//! Decides whether a container ended because it ran out of memory.
//!
//! The kernel only counts the out-of-memory kills in a control group. A container often survives one, for example that
//! of a command run by `exec`. The guard therefore watches each kill until the container has settled, and discounts the
//! kill if the container is still alive then.

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use procfs::process::{Process, Stat, StatFlags};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};

use super::nesting::groups::LEAF;
use crate::cgroup::Group;

/// The time between two checks of a container that has run out of memory.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a kill may follow its notification, and how long a busy container may take to exit after the victim.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// How long a victim may take to release its memory.
const LONGEST_EXIT: Duration = Duration::from_secs(10);

/// The out-of-memory kills in one container.
pub(crate) struct OomWatch {
    group: Option<Group>,
    /// The number of kills that the container has survived.
    survived: Arc<AtomicU64>,
}

impl OomWatch {
    /// Starts to watch the container whose first process is `pid`.
    pub(crate) fn start(groups: &[Group], pid: i32) -> Self {
        let group = groups.first().cloned();
        let survived = Arc::new(AtomicU64::new(0));
        if let Some(group) = group.clone() {
            let survived = Arc::clone(&survived);
            // If the watch fails, no kill is discounted.
            thread::spawn(move || watch(&group, pid, &survived));
        }
        Self { group, survived }
    }

    /// Whether there was a kill that the container has not survived.
    pub(crate) fn was_fatal(&self) -> bool {
        self.group.as_ref().is_some_and(|group| group.oom_kills() > self.survived.load(Ordering::Relaxed))
    }
}

fn watch(group: &Group, pid: i32, survived: &AtomicU64) -> io::Result<()> {
    let first = Process::new(pid).map_err(io::Error::other)?;
    let mut events = Events::open(group)?;
    // The kills may be older than this guard.
    if group.oom_kills() == 0 {
        events.wait(survived)?;
    }
    while settle(group, &first, survived) {
        events.wait(survived)?;
    }
    Ok(())
}

/// Records the kills that the container survives in the next moments. Returns false if it has ended.
fn settle(group: &Group, first: &Process, survived: &AtomicU64) -> bool {
    let mut deadline = Instant::now() + SETTLE_TIME;
    while Instant::now() < deadline {
        let kills = group.oom_kills();
        if kills > survived.load(Ordering::Relaxed) {
            wait_until_settled(group);
            if first.stat().map_or(true, |stat| is_exiting(&stat)) {
                return false;
            }
            survived.store(kills, Ordering::Relaxed);
            deadline = Instant::now() + SETTLE_TIME;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}

/// Waits until the victim has exited, and those who waited for it have reacted. A shell or the supervisor may pass the
/// victim's exit code on as its own.
fn wait_until_settled(group: &Group) {
    let begun = Instant::now();
    let mut deadline = begun + SETTLE_TIME;
    let mut idle_polls = 0;
    // A parent is woken just after its child has left the group, so one check is not enough.
    while idle_polls < 2 && Instant::now() < deadline && begun.elapsed() < LONGEST_EXIT {
        thread::sleep(POLL_INTERVAL);
        let threads = threads(group);
        if threads.iter().any(is_exiting) {
            deadline = Instant::now() + SETTLE_TIME;
        }
        let is_busy = threads.iter().any(|thread| is_exiting(thread) || matches!(thread.state, 'R' | 'D'));
        idle_polls = if is_busy { 0 } else { idle_polls + 1 };
    }
}

fn threads(group: &Group) -> Vec<Stat> {
    let read = |name: &str| fs::read_to_string(group.path.join(name));
    let ids = read(&format!("{LEAF}/cgroup.threads"))
        .or_else(|_| read("cgroup.threads"))
        .or_else(|_| read("tasks"))
        .unwrap_or_default();
    ids.lines().filter_map(|id| Process::new(id.parse().ok()?).ok()?.stat().ok()).collect()
}

fn is_exiting(thread: &Stat) -> bool {
    const SIGKILL: u64 = 1 << 8;
    thread.flags & StatFlags::PF_EXITING.bits() != 0 || thread.signal & SIGKILL != 0
}

/// The kernel's notifications that a control group is out of memory.
enum Events {
    /// Version 1 signals an eventfd.
    Counter(File),
    /// Version 2 marks `memory.events` as changed.
    File(File),
}

impl Events {
    fn open(group: &Group) -> io::Result<Self> {
        if let Ok(events) = File::open(group.path.join("memory.events")) {
            return Ok(Self::File(events));
        }
        let control = File::open(group.path.join("memory.oom_control"))?;
        let counter = File::from(eventfd(0, EventfdFlags::CLOEXEC)?);
        let request = format!("{} {}", counter.as_raw_fd(), control.as_raw_fd());
        fs::write(group.path.join("cgroup.event_control"), request)?;
        Ok(Self::Counter(counter))
    }

    fn wait(&mut self, survived: &AtomicU64) -> io::Result<()> {
        match self {
            Self::Counter(counter) => counter.read_exact(&mut [0; 8]),
            // The file also changes whenever the group reclaims memory at its limit.
            Self::File(events) => loop {
                // Reading the file acknowledges the change.
                let mut text = String::new();
                events.rewind()?;
                events.read_to_string(&mut text)?;
                let kills = text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse::<u64>().ok());
                if kills > Some(survived.load(Ordering::Relaxed)) {
                    return Ok(());
                }
                rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&*events, PollFlags::PRI)], None))?;
            },
        }
    }
}
