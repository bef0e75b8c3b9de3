//! The lease: how long AUTO_RECREATE sandboxes may run without contact with a leader.
//!
//! A leader acknowledges a heartbeat only after a quorum has confirmed its leadership since the heartbeat arrived. It,
//! or its successor, recreates such a sandbox elsewhere only after this agent has been silent for the lease's length. A
//! sandbox that is dead by then, counted from *sending* the newest acknowledged heartbeat, therefore never runs twice.
//! The clock is CLOCK_BOOTTIME, which counts suspended time. `docs/concepts/guarantees.md` has the whole argument.
//!
//! The agent only records that send time and the earlier gaps (`DATA/lease.json`). Each shim rereads the file at its
//! deadline, and kills its sandbox if the lease has expired. A dead or stopped agent therefore keeps no sandbox alive,
//! and a delayed shim still detects a past expiry.

mod acknowledged;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

pub use acknowledged::Acknowledged;
use sandkeeper_async::try_blocking;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::boottime::BootTime;
use crate::files::{self, Durability, FileFault};

/// The format of the record.
const VERSION: u32 = 1;
/// The time allowed for SIGKILL to end all of a sandbox's processes. It takes milliseconds unless the host is
/// overloaded.
const KILL_TIME: Duration = Duration::from_millis(500);
/// The clocks of two hosts may drift by one part in this many, which is 2%. Working clocks stay within 0.1%.
const DRIFT_DIVISOR: u32 = 50;
/// The delay before a failed write is retried.
const WRITE_RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long after the newest acknowledged heartbeat was sent a sandbox must be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerms {
    /// The lease's length.
    pub length: Duration,
    /// The revision of the event that set these terms.
    pub revision: u64,
}

impl LeaseTerms {
    /// The time from sending an acknowledged heartbeat to the kill, so that the sandbox is dead when the lease expires.
    pub fn kill_after(&self) -> Duration {
        self.length.saturating_sub(KILL_TIME + self.length / DRIFT_DIVISOR)
    }

    /// When the sandbox is killed if the heartbeat that was sent at `acknowledged` remains the newest.
    pub fn deadline(&self, acknowledged: BootTime) -> BootTime {
        acknowledged.after(self.kill_after())
    }
}

impl fmt::Display for LeaseTerms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "lease {} of {:?}", self.revision, self.length)
    }
}

/// `lease.json`.
#[derive(Debug, Serialize, Deserialize)]
struct LeaseRecord {
    version: u32,
    /// The times are only valid in this boot.
    boot_id: String,
    #[serde(flatten)]
    acknowledged: Acknowledged,
}

/// Reads the acknowledgements of this boot. Empty if the file is missing.
pub fn read(path: &Path, boot_id: &str) -> io::Result<Acknowledged> {
    let content = files::read_if_there(path).map_err(|fault| fault.source)?;
    // A power cut may leave a partial file. It is not synced, because a reboot invalidates its times.
    let Some(record) = content.and_then(|content| serde_json::from_slice::<LeaseRecord>(&content).ok())
    else {
        return Ok(Acknowledged::default());
    };
    if record.version != VERSION {
        let what = format!("unsupported format {}; this version reads format {VERSION}", record.version);
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    Ok(if record.boot_id == boot_id { record.acknowledged } else { Acknowledged::default() })
}

/// Keeps the file up to date.
#[derive(Debug)]
pub struct LeaseFlusher {
    path: PathBuf,
    boot_id: String,
    /// The state in memory.
    heard: watch::Sender<Acknowledged>,
    /// The state in the file.
    written: watch::Sender<Acknowledged>,
}

impl LeaseFlusher {
    /// Continues from the file of an earlier agent in this boot. The time without an agent counts as a gap. Reads the
    /// disk.
    ///
    /// # Errors
    /// If the file is there and can't be read.
    pub fn open(data_dir: &Path, boot_id: &str) -> Result<Self, FileFault> {
        let path = data_dir.join("lease.json");
        let known = read(&path, boot_id).map_err(FileFault::of("read", &path))?;
        let heard = watch::channel(known.clone()).0;
        let written = watch::channel(known).0;
        Ok(Self { path, boot_id: boot_id.to_owned(), heard, written })
    }

    /// The path that shims read.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Records that the heartbeat sent at `sent` was acknowledged, as learned at `known`.
    pub fn acknowledged(&self, sent: BootTime, known: BootTime) {
        self.heard.send_if_modified(|acknowledged| acknowledged.record(sent, known));
    }

    /// Whether a sandbox with these terms may start now. Waits up to `timeout` until the shim can read the current
    /// state.
    ///
    /// `heard` is the send time of the newest heartbeat acknowledged in the create's session before the create arrived.
    /// Other sessions and later acknowledgements do not count. An agent that was stopped for longer than its lease
    /// wakes up to stale buffered creates, and is then acknowledged by a leader that has started the sandbox elsewhere.
    pub async fn holds(&self, terms: LeaseTerms, heard: Option<BootTime>, timeout: Duration) -> bool {
        let is_valid = || heard.is_some_and(|at| terms.deadline(at) > BootTime::now());
        // The lease may expire during the wait.
        is_valid() && self.is_written(timeout).await && is_valid()
    }

    /// Whether a lease under these terms has held from `since` until now.
    pub fn has_held(&self, terms: LeaseTerms, since: BootTime) -> bool {
        self.heard.borrow().end_of(terms, since) > BootTime::now()
    }

    /// Waits up to `timeout` until the current state is in the file.
    pub async fn is_written(&self, timeout: Duration) -> bool {
        let newest = self.heard.borrow().newest();
        let mut written = self.written.subscribe();
        let is_written = written.wait_for(|written| written.newest() >= newest);
        tokio::time::timeout(timeout, is_written).await.is_ok_and(|found| found.is_ok())
    }

    /// Writes each new acknowledgement until `token` is cancelled. A disk failure only makes leases expire.
    pub async fn keep(self: Arc<Self>, token: CancellationToken) {
        let mut heard = self.heard.subscribe();
        // An acknowledgement may have arrived before this task subscribed.
        heard.mark_changed();
        while let Some(Ok(())) = token.run_until_cancelled(heard.changed()).await {
            let newest = heard.borrow_and_update().clone();
            if newest == *self.written.borrow() {
                continue;
            }
            let flusher = Arc::clone(&self);
            let content = newest.clone();
            match try_blocking(move || flusher.write(content)).await {
                Ok(Ok(())) => {
                    self.written.send_replace(newest);
                }
                Ok(Err(fault)) => {
                    tracing::error!(%fault, source = %fault.source, "cannot write the lease file");
                    token.run_until_cancelled(tokio::time::sleep(WRITE_RETRY_DELAY)).await;
                    heard.mark_changed();
                }
                Err(error) => tracing::error!(%error, "the task that writes the lease file failed"),
            }
        }
    }

    fn write(&self, acknowledged: Acknowledged) -> Result<(), FileFault> {
        let record = LeaseRecord { version: VERSION, boot_id: self.boot_id.clone(), acknowledged };
        let content = serde_json::to_vec(&record).expect("a record of numbers and text is always JSON");
        files::swap(&self.path, &content, Durability::UntilReboot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn terms(seconds: u64) -> LeaseTerms {
        LeaseTerms { length: Duration::from_secs(seconds), revision: 1 }
    }

    #[test]
    fn a_sandbox_is_killed_before_its_lease_is_over() {
        assert_eq!(terms(5).deadline(BootTime(0)), BootTime(4_400_000_000));
        assert_eq!(terms(100).deadline(BootTime(7)), BootTime(97_500_000_007));
        assert_eq!(terms(0).deadline(BootTime(7)), BootTime(7));
    }

    #[tokio::test]
    async fn acknowledgements_persist_only_within_one_boot() {
        let dir = tempfile::tempdir().unwrap();
        let flusher = Arc::new(LeaseFlusher::open(dir.path(), "this").unwrap());
        let token = CancellationToken::new();
        let keeping = tokio::spawn(Arc::clone(&flusher).keep(token.clone()));
        let now = BootTime::now();
        flusher.acknowledged(now, now);
        assert!(flusher.is_written(TIMEOUT).await);
        let written = read(flusher.path(), "this").unwrap();
        assert_eq!(written.newest(), now);
        flusher.acknowledged(BootTime(1), now);
        assert!(flusher.is_written(TIMEOUT).await);
        assert_eq!(read(flusher.path(), "this").unwrap(), written, "an older one changes nothing");
        assert_eq!(read(flusher.path(), "another").unwrap(), Acknowledged::default());
        token.cancel();
        keeping.await.unwrap();
        let again = LeaseFlusher::open(dir.path(), "this").unwrap();
        let later = now.after(Duration::from_secs(9));
        again.acknowledged(later, later);
        again.write(again.heard.borrow().clone()).unwrap();
        let found = read(again.path(), "this").unwrap();
        assert_eq!(found.end_of(terms(5), now), terms(5).deadline(now), "no agent was there: that is a gap");
        std::fs::write(flusher.path(), r#"{"version":2,"boot_id":"this","acknowledged":1,"gaps":[]}"#)
            .unwrap();
        assert!(LeaseFlusher::open(dir.path(), "this").unwrap_err().source.to_string().contains("format 2"));
        for half in ["", "{", "{\"version\":1,\"boot\0\0\0"] {
            std::fs::write(flusher.path(), half).unwrap();
            assert_eq!(LeaseFlusher::open(dir.path(), "this").unwrap().heard.borrow().newest(), BootTime(0));
        }
    }

    #[tokio::test]
    async fn a_start_needs_an_earlier_acknowledgement_in_its_own_session() {
        let dir = tempfile::tempdir().unwrap();
        let flusher = Arc::new(LeaseFlusher::open(dir.path(), "this").unwrap());
        let token = CancellationToken::new();
        let keeping = tokio::spawn(Arc::clone(&flusher).keep(token.clone()));
        let now = BootTime::now();
        // A new session has been acknowledged. The create comes from an older one.
        flusher.acknowledged(now, now);
        assert!(flusher.holds(terms(10), Some(now), TIMEOUT).await);
        assert!(!flusher.holds(terms(10), None, TIMEOUT).await, "nothing was acknowledged in it");
        let long_ago = BootTime(now.0.saturating_sub(11_000_000_000));
        assert!(!flusher.holds(terms(10), Some(long_ago), TIMEOUT).await, "not for a long time");
        assert!(!flusher.holds(terms(0), Some(now), TIMEOUT).await);
        token.cancel();
        keeping.await.unwrap();
        let later = BootTime::now();
        flusher.acknowledged(later, later);
        assert!(!flusher.holds(terms(10), Some(later), Duration::ZERO).await, "the shim could not read it");
    }
}
