//! Why a container cannot be saved, in terms of what its user can change.

use std::io;

#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("{process} belongs to another user than root, so the agent needs CAP_SYS_RESOURCE to save it")]
    OtherUser { process: String },
    #[error("{process} is being traced; stop the debugger first")]
    Traced { process: String },
    #[error("{process} watches a file that was deleted; stop that process first")]
    WatchesDeletedFile { process: String },
    #[error(
        "{process} is in a directory of the image that was deleted or moved; change its directory, or stop it"
    )]
    InDeletedDirectory { process: String },
    #[error(
        "{process} is stopped, which needs an agent with cgroup v2; continue it with `fg` or SIGCONT, or kill it"
    )]
    Stopped { process: String },
    #[error("the watch on the symbolic link {path} could not be restored; stop the process that watches it")]
    WatchedLink { path: String },
    #[error(
        "{process} could not be restored, because its parent is in another session; stop it, or start it with setsid"
    )]
    ForeignSession { process: String },
    #[error("{process} could not be restored with its terminal; exit that program first")]
    Terminal { process: String },
    #[error(
        "the deleted file {path} is still in use, and has another hard link; stop the process that uses it"
    )]
    HardLink { path: String },
    #[error(
        "{path} is still in use, but it or its directory was moved or replaced; stop the process that uses it"
    )]
    Moved { path: String },
    #[error("{path} belongs to a thread, and could not be opened again; stop the process that uses it")]
    FileOfThread { path: String },
}

impl From<Obstacle> for io::Error {
    fn from(obstacle: Obstacle) -> Self {
        Self::other(obstacle)
    }
}
