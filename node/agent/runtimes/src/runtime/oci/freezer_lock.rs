//! Lets one of a suspend, a resume, a commit, a resize and a save act on a container at a time. CRIU inherits the lock, so
//! it also holds across a restart of the agent.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::thread::sleep;
use std::time::{Duration, Instant};

use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_shim::SandboxDir;

const TIMEOUT: Duration = Duration::from_mins(15);
const RETRY_DELAY: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(in crate::runtime) struct FreezerLock(pub(super) File);

impl FreezerLock {
    /// Blocks.
    pub(in crate::runtime) fn take(dir: &SandboxDir) -> Result<Self, FileFault> {
        let path = dir.path().join("freezer.lock");
        let deadline = Instant::now() + TIMEOUT;
        let file = File::options()
            .read(true)
            .append(true)
            .create(true)
            .open(&path)
            .map_err(FileFault::of("open", &path))?;
        loop {
            let error = match file.try_lock() {
                Ok(()) => return Ok(Self(file)),
                Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                    sleep(RETRY_DELAY);
                    continue;
                }
                Err(TryLockError::WouldBlock) => ErrorKind::TimedOut.into(),
                Err(TryLockError::Error(error)) => error,
            };
            return Err(FileFault::of("lock", &path)(error));
        }
    }
}
