//! The ways in which the start of a container fails.

use tonic::Code;

use crate::images::ContainerdFault;

/// The part of an error message that indicates a full disk.
pub(super) const DISK_FULL: &str = "no space left on device";

/// Why a container did not start, for people.
#[derive(Debug)]
pub(super) enum StartError {
    /// It would not the next time either.
    Permanent(String),
    /// This machine is at fault: another one may start it.
    Here(String),
    /// It may the next time: containerd went away in the middle, as it is restarted now and then, or runc broke off before it had
    /// started anything.
    Transient(String),
}

impl From<String> for StartError {
    fn from(reason: String) -> Self {
        Self::Permanent(reason)
    }
}

impl From<ContainerdFault> for StartError {
    fn from(fault: ContainerdFault) -> Self {
        Self::from(&fault)
    }
}

impl From<&ContainerdFault> for StartError {
    fn from(fault: &ContainerdFault) -> Self {
        let reason = fault.to_string();
        match fault.unanswered {
            true => Self::Transient(reason),
            // An earlier generation, of another agent with the same containerd: its time is over, and what is left of it goes now.
            false if fault.code == Code::AlreadyExists => Self::Transient(reason),
            false if reason.contains(DISK_FULL) => Self::Here(reason),
            false => Self::Permanent(reason),
        }
    }
}
