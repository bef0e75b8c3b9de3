//! The errors of image operations.

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use oci_spec::distribution::ParseError;
use sandkeeper_system::FileFault;
use sandkeeper_system::causes::with_causes;
use tonic::{Code, Status};

/// Why an image is unavailable. The messages reach the user who created the sandbox, so they say what to do.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The name is not a valid image reference.
    #[error("{name:?} is not a valid image name (examples: busybox:1.36, ghcr.io/me/app@sha256:…)")]
    Name {
        /// The name as given.
        name: String,
        /// What is wrong with it.
        source: ParseError,
    },
    /// The image exists, but cannot run on this host.
    #[error("image {name} cannot run on this host: {why}")]
    Unusable {
        /// The image.
        name: String,
        /// The reason.
        why: String,
    },
    /// The registry refused permanently.
    #[error("cannot pull image {name}: {why}")]
    Refused {
        /// The image.
        name: String,
        /// The registry's response, and what to do.
        why: String,
    },
    /// The registry denied access. Credentials are per host, so another agent may succeed.
    #[error("cannot pull image {name}: {why}")]
    NoAccess {
        /// The image.
        name: String,
        /// The registry's response, and what to do.
        why: String,
    },
    /// The registry was unreachable, or the download failed too often.
    #[error("pulling image {name} failed: {why}")]
    Interrupted {
        /// The image.
        name: String,
        /// The last error.
        why: String,
    },
    /// The pull timed out.
    #[error(
        "pulling image {name} timed out after {deadline:?}; the downloaded data is kept for the next attempt{}", deadline_advice(.name)
    )]
    Deadline {
        /// The image.
        name: String,
        /// The time limit.
        deadline: Duration,
    },
    /// There is not enough disk space.
    #[error(
        "not enough disk space for image {name}: it needs about {needed_mib} MiB, and {} has \
         {free_mib} MiB free outside the agent's --disk-reserve; free some space, for example with \
         `sandkeeper agent image remove` on the agent's host",
        path.display()
    )]
    NoRoom {
        /// The image.
        name: String,
        /// The space for the download and the unpacked files.
        needed_mib: u64,
        /// The free space.
        free_mib: u64,
        /// The snapshotter's directory.
        path: PathBuf,
    },
    /// An archive cannot be imported.
    #[error("{0}")]
    Archive(String),
    /// The agent's own store cannot be read or written.
    #[error(transparent)]
    Store(FileFault),
    /// A call to containerd failed.
    #[error(transparent)]
    Containerd(#[from] ContainerdFault),
}

/// Only a running agent can fetch a cluster image.
fn deadline_advice(name: &str) -> &'static str {
    if name.starts_with("cluster.invalid/") {
        ""
    } else {
        ". To pull without a time limit, run `sandkeeper agent image pull` on the agent's host"
    }
}

impl ImageError {
    /// The reason, if the source of the image is at fault and another source may do better.
    pub fn source_failure(&mut self) -> Option<&mut String> {
        match self {
            Self::Unusable { why, .. }
            | Self::Refused { why, .. }
            | Self::NoAccess { why, .. }
            | Self::Interrupted { why, .. } => Some(why),
            _ => None,
        }
    }
}

/// Why an index, a manifest or a configuration is invalid, or does not suit this host.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct FormatError(pub String);

impl FormatError {
    /// The error of the image that has this document.
    pub fn in_image(self, name: &impl ToString) -> ImageError {
        ImageError::Unusable { name: name.to_string(), why: self.0 }
    }
}

/// A failed call to containerd.
#[derive(Debug, thiserror::Error)]
#[error("containerd cannot {action}: {message}")]
pub struct ContainerdFault {
    /// The operation.
    pub action: &'static str,
    /// containerd's message, or the transport error.
    pub message: String,
    /// The status code.
    pub code: Code,
    /// containerd did not respond: it was not running, or exited during the call.
    pub unanswered: bool,
}

impl ContainerdFault {
    /// A call that timed out after `waited`.
    pub fn late(action: &'static str, waited: Duration) -> Self {
        let message = format!("no response within {waited:?}");
        Self { action, message, code: Code::DeadlineExceeded, unanswered: true }
    }

    /// For `map_err`: a fault of `action`.
    pub fn of(action: &'static str) -> impl FnOnce(Status) -> Self {
        move |status| {
            let unanswered = !is_response(&status);
            let message = status.source().map_or_else(|| status.message().to_owned(), with_causes);
            Self { action, message, code: status.code(), unanswered }
        }
    }
}

/// Whether containerd itself sent this status. Only transport errors have a source.
pub fn is_response(status: &Status) -> bool {
    status.source().is_none()
}
