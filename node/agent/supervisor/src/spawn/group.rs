//! A process group for a command that must not lead one.

use std::process::exit;

use fork::{Fork, fork};
use nix::unistd::{Pid, setpgid, setsid};
use rustix::process::{WaitId, WaitIdOptions, waitid};

use crate::message::Failure;

/// A new process group in a new session, which the calling process leads.
///
/// The group's leader is a child that has exited. It is reaped on drop, and the group then lasts as long as its members.
/// The caller stays outside of the group, so that signals to the group do not reach it.
pub(crate) struct EmptyGroup {
    pub(crate) id: i32,
}

impl EmptyGroup {
    pub(crate) fn create() -> Result<Self, Failure> {
        setsid().map_err(|error| Failure::cannot_start("cannot create a session", error))?;
        match fork().map_err(|error| Failure::cannot_start("cannot create a process", error))? {
            // If this fails, so does the command's attempt to join.
            Fork::Child => exit(setpgid(Pid::from_raw(0), Pid::from_raw(0)).is_err().into()),
            Fork::Parent(id) => {
                if let Some(leader) = rustix::process::Pid::from_raw(id) {
                    let _ = waitid(WaitId::Pid(leader), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
                }
                Ok(Self { id })
            }
        }
    }
}

impl Drop for EmptyGroup {
    fn drop(&mut self) {
        let _ = fork::waitpid(self.id);
    }
}
