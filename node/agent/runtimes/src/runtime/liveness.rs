//! What an open task needs to know about its sandbox.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, PidfdFlags, pidfd_open};
use sandkeeper_agent_shim::{SandboxDir, ShimProcess};
use sandkeeper_async::blocking;
use serde::{Deserialize, Serialize};
use tokio::net::unix::pipe;
use tokio_util::sync::CancellationToken;

use super::saved_container;

/// How often a guard is checked if it has no pidfd.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Held while a container is frozen for a copy of its files. Unlike a marker, it ends with the agent.
pub(super) struct CopyLock {
    _file: File,
}

impl CopyLock {
    const FILE: &str = "copy.lock";

    /// Takes the lock in a sandbox's directory. Blocks.
    pub(super) fn take(dir: &Path) -> io::Result<Self> {
        let file = File::create(dir.join(Self::FILE))?;
        file.lock().map(|()| Self { _file: file })
    }

    fn is_held(dir: &Path) -> bool {
        let file = File::open(dir.join(Self::FILE));
        file.is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }
}

/// Whether a sandbox has exited or is frozen. It can be sent to a shim.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Liveness {
    /// Cancelled when the sandbox's guard has exited, but only in the agent.
    #[serde(skip)]
    pub(super) ended: CancellationToken,
    dir: PathBuf,
    guard: ShimProcess,
}

impl Liveness {
    pub(super) fn new(dir: &SandboxDir, guard: ShimProcess) -> Self {
        Self { ended: CancellationToken::new(), dir: dir.path().to_owned(), guard }
    }

    pub(super) async fn is_frozen(&self) -> bool {
        let dir = SandboxDir::new(self.dir.clone());
        blocking(move || dir.is_marked_frozen()).await
    }

    /// Whether this is a container that is frozen until its files have been read.
    pub(super) async fn is_being_copied(&self) -> bool {
        let dir = self.dir.clone();
        blocking(move || CopyLock::is_held(&dir)).await
    }

    /// Whether this is a container whose processes have been saved.
    pub(super) async fn is_saved(&self) -> bool {
        let dir = SandboxDir::new(self.dir.clone());
        blocking(move || saved_container::read(&dir).is_ok_and(|memory| memory.is_some())).await
    }

    /// Returns when the guard has exited, in any process.
    pub async fn until_ended(&self) {
        let guard = self.guard;
        // It is opened before the check, which proves that the id has not been reused.
        let process = Pid::from_raw(guard.pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        // Like a pipe, it becomes readable at the exit. It is never read.
        let mut process = process.and_then(|fd| pipe::Receiver::from_owned_fd_unchecked(fd).ok());
        while !self.ended.is_cancelled() && blocking(move || guard.is_running()).await {
            if let Some(process) = process.take() {
                let _ = self.ended.run_until_cancelled(process.readable()).await;
            } else {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }
}
