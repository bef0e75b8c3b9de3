//! Waits for the processes that a stop has signalled. The sandbox's guard enforces the grace period.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use fork::Signal;
use rustix::process::{Pid, test_kill_process_group};
use sandkeeper_proto::v1;

use crate::message;
use crate::peer::Peer;
use crate::tree::Origin;

/// The members of a process group are not the server's children, so it has to poll.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A shutdown in progress. The default is none.
#[derive(Default)]
pub(super) struct Shutdown {
    /// The signalled process groups that still have members. A shell may exit long before the server that it has started.
    groups: HashSet<Pid>,
    /// The agent, if it waits for them.
    caller: Option<Peer>,
}

impl Shutdown {
    /// Signals those of `processes` that have a name or a terminal. `holds_sandbox`: the sandbox lasts until this supervisor
    /// exits, so the agent need not wait.
    ///
    /// A repeated request keeps the groups of the first. Their shells may have exited, and are then not in `processes`.
    pub(super) fn begin<'a>(
        &mut self,
        processes: impl Iterator<Item = (&'a v1::Process, Origin)>,
        mut caller: Peer,
        holds_sandbox: bool,
    ) {
        for (process, origin) in processes {
            let is_named = !process.name.is_empty();
            if is_named {
                origin.signal(Signal::TERM);
            }
            if process.terminal {
                origin.signal(Signal::HUP);
            }
            if is_named || process.terminal {
                // A stopped process would not handle the signal.
                origin.signal(Signal::CONT);
                self.groups.extend(origin.groups().filter_map(Pid::from_raw));
            }
        }
        caller.send(message::started(None, 0));
        caller.flush();
        self.caller = Some(caller);
        if holds_sandbox {
            self.release_caller();
        }
    }

    /// When [`Self::update`] must be called next.
    pub(super) fn next_check(&self) -> Option<Instant> {
        (!self.groups.is_empty()).then(|| Instant::now() + CHECK_INTERVAL)
    }

    /// Forgets the groups that have become empty, and responds to the agent once all have.
    pub(super) fn update(&mut self) {
        self.groups.retain(|group| test_kill_process_group(*group).is_ok());
        if self.groups.is_empty() {
            self.release_caller();
        }
    }

    /// Whether a signalled process was left at the last update.
    pub(super) fn is_waiting(&self) -> bool {
        !self.groups.is_empty()
    }

    fn release_caller(&mut self) {
        if let Some(mut caller) = self.caller.take() {
            caller.send(message::exited(0));
            caller.flush();
        }
    }
}
