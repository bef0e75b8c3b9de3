//! Why a sandbox with an image did not start, and whether the sandbox or the host is at fault.

use std::fmt::Display;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_images::{ContainerdFault, UNPACK};
use tonic::Code;

use crate::runtime::CreateError;
use crate::runtime::shim_client::GuardError;

/// The action of containerd that stores the sandbox's spec and labels.
pub(in crate::runtime) const CREATE: &str = "create a container";

/// Errors that mean that the host is exhausted or broken, whatever it was doing.
const HOST_ERRORS: [&str; 5] = [
    "no space left on device",
    "disk quota exceeded",
    "input/output error",
    "too many open files",
    "structure needs cleaning",
];
/// Further errors of the host while it unpacks a layer.
const HOST_UNPACK_ERRORS: [&str; 3] = ["read-only file system", "cannot allocate memory", "failed to mount"];
/// Steps of runc and crun that depend only on the host and the agent's settings.
const HOST_STEPS: [&str; 9] = [
    "setrlimit",
    "clone: ",
    "pivot_root",
    "cgroups in hybrid mode",
    "ended without a message",
    "unable to apply cgroup configuration",
    "error setting rlimit",
    "seccomp",
    "apparmor",
];
/// What containerd reports if the OCI runtime wrote no log, because it is missing or crashed.
const NO_RUNTIME_LOG: &str = "unable to retrieve OCI runtime error";
/// What runc reports if one of its helper processes exits early, which occasionally happens under load.
const HELPER_DIED: &str = "can't get final child's PID from pipe";

/// Why a sandbox with an image did not start.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(in crate::runtime) enum StartError {
    /// The sandbox is at fault, so it would fail on any host.
    #[error("{0}")]
    Permanent(String),
    /// This host is at fault, so another one may succeed.
    #[error("{0}")]
    Here(String),
    /// A retry may succeed: containerd restarted, or runc failed before it started anything.
    #[error("{0}")]
    Transient(String),
    /// See [`CreateError::MemoryLost`].
    #[error("{0}")]
    MemoryLost(String),
    /// See [`CreateError::MemoryConsumed`].
    #[error("{0}")]
    MemoryConsumed(String),
}

impl StartError {
    /// Blames this host for `error`.
    pub(in crate::runtime) fn here(error: impl Display) -> Self {
        Self::Here(error.to_string())
    }

    /// Classifies a failure to create or start the process of a container of `image`.
    pub(in crate::runtime) fn of_task(fault: &ContainerdFault, image: &str) -> Self {
        let message = fault.message.trim_end_matches(": unknown");
        // runc reports first what it was doing, and last what went wrong.
        let cause = ["unable to start container process: ", "OCI runtime create failed: "]
            .iter()
            .find_map(|intro| message.split_once(intro).map(|(_, cause)| cause));
        cause.map_or_else(|| fault.into(), |cause| Self::of_runtime(cause, image))
    }

    /// Classifies the message of an OCI runtime that could not start a container of `image`.
    pub(in crate::runtime) fn of_runtime(cause: &str, image: &str) -> Self {
        if cause.contains(HELPER_DIED) {
            Self::Transient(cause.to_owned())
        } else if cause.starts_with(NO_RUNTIME_LOG) {
            let why = cause.split_once("): ").map_or(cause, |(_, why)| why);
            Self::Here(format!(
                "cannot run the container runtime: {why}; check that it is installed on this host"
            ))
        } else if cause.contains("error preparing rootfs") && cause.ends_with("permission denied") {
            Self::Here(format!(
                "cannot start the container: {cause}; with --userns, every directory above containerd's state \
                 directory must be searchable by all users (chmod o+x)"
            ))
        } else if contains_any(cause, &HOST_ERRORS)
            || (contains_any(cause, &HOST_STEPS)
                && !cause.contains("exec: \"")
                && !cause.contains("executable file"))
        {
            Self::Here(format!("cannot start the container: {cause}"))
        } else if (cause.contains("executable file") && cause.contains("not found"))
            || (cause.contains("no such file") && !cause.contains("error mounting"))
        {
            Self::Permanent(format!("program not found in image {image}: {cause}"))
        } else {
            Self::Permanent(format!("cannot start the container: {cause}"))
        }
    }
}

fn contains_any(text: &str, parts: &[&str]) -> bool {
    let text = text.to_ascii_lowercase();
    parts.iter().any(|part| text.contains(part))
}

impl From<StartError> for CreateError {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Permanent(reason) => Self::Start(reason),
            StartError::Here(reason) | StartError::Transient(reason) => Self::Here(reason),
            StartError::MemoryLost(reason) => Self::MemoryLost(reason),
            StartError::MemoryConsumed(reason) => Self::MemoryConsumed(reason),
        }
    }
}

impl From<FileFault> for StartError {
    fn from(fault: FileFault) -> Self {
        Self::Here(with_causes(&fault))
    }
}

impl From<GuardError> for StartError {
    fn from(error: GuardError) -> Self {
        Self::Here(error.reason)
    }
}

impl From<SpecRefusal> for StartError {
    fn from(refusal: SpecRefusal) -> Self {
        Self::Permanent(refusal.reason)
    }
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
    /// A failure of containerd is the host's fault, unless containerd rejects the sandbox's layers or spec.
    fn from(fault: &ContainerdFault) -> Self {
        let reason = fault.to_string();
        // AlreadyExists: another agent of this containerd left an earlier generation, which is removed before the retry.
        if fault.unanswered || fault.code == Code::AlreadyExists {
            return Self::Transient(reason);
        }
        let is_rejected = match fault.action {
            UNPACK => !contains_any(&reason, &HOST_ERRORS) && !contains_any(&reason, &HOST_UNPACK_ERRORS),
            CREATE => fault.code == Code::InvalidArgument,
            _ => false,
        };
        if is_rejected { Self::Permanent(reason) } else { Self::Here(reason) }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    fn of_task(message: &str) -> String {
        let fault = ContainerdFault::of("start the container")(Status::unknown(message));
        format!("{:?}", StartError::of_task(&fault, "busybox"))
    }

    #[test]
    fn runc_errors_are_attributed_to_the_sandbox_or_the_host() {
        for (cause, expected) in [
            (
                r#"exec: "seccomp": executable file not found in $PATH"#,
                r#"Permanent("program not found in image busybox: exec: \"seccomp\": executable file not found in $PATH")"#,
            ),
            (r#"exec: "/etc": permission denied"#, "Permanent"),
            ("can't get final child's PID from pipe: EOF", "Transient"),
            (
                "unable to apply cgroup configuration: open /sys/fs/cgroup/x: no such file or directory",
                "Here",
            ),
            ("error during container init: error setting rlimits for ready process: not permitted", "Here"),
            ("error during container init: error preparing rootfs: mount /a:/a: permission denied", "Here"),
            ("error during container init: mkdir /data: no space left on device", "Here"),
        ] {
            let found = of_task(&format!(
                "failed to create shim task: OCI runtime create failed: runc create failed: unable to start \
                 container process: {cause}: unknown"
            ));
            assert!(found.starts_with(expected), "{found}");
        }
    }

    #[test]
    fn a_missing_runtime_is_the_hosts_fault() {
        let runc = "failed to create shim task: OCI runtime create failed: unable to retrieve OCI runtime error (open \
                    /run/log.json: no such file or directory): exec: \"runc\": executable file not found in $PATH: unknown";
        assert!(of_task(runc).starts_with(r#"Here("cannot run the container runtime: exec: \"runc\""#));
        let shim = "failed to start shim: failed to resolve runtime path: runtime \"io.containerd.runsc.v1\" binary \
                    not installed \"containerd-shim-runsc-v1\": file does not exist";
        assert!(of_task(shim).starts_with("Here"));
    }

    #[test]
    fn containerd_errors_are_the_hosts_fault_unless_it_rejects_the_input() {
        for (action, status, expected) in [
            (UNPACK, Status::unknown("archive/tar: invalid tar header"), "Permanent"),
            (UNPACK, Status::unknown("write /var/lib/x: input/output error"), "Here"),
            (UNPACK, Status::unknown("mkdir /var/lib/x: read-only file system"), "Here"),
            (CREATE, Status::invalid_argument("label key and value greater than maximum size"), "Permanent"),
            ("look up a snapshot", Status::invalid_argument("snapshotter not loaded: overlayfs"), "Here"),
            ("write a blob", Status::unknown("permission denied"), "Here"),
        ] {
            let found = format!("{:?}", StartError::from(ContainerdFault::of(action)(status)));
            assert!(found.starts_with(expected), "{found}");
        }
    }
}
