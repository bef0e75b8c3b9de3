//! The gateway's settings.

mod judge0;

use std::num::{NonZeroU16, NonZeroU32, NonZeroU64};
use std::time::Duration;

pub use self::judge0::{CallbackHost, Judge0Config};

const DEFAULT_REQUESTS: usize = 10_000;
/// One namespace gets 70 MiB of it.
const DEFAULT_BODY_BYTES: usize = 160 * 1024 * 1024;

/// The settings of a [`crate::Gateway`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Config {
    /// Sandboxes are reached at `PORT-ID.DOMAIN`. In lower case, with `:PORT` if clients need one.
    pub domain: Option<String>,
    /// Whether clients reach the gateway over HTTPS.
    pub https: bool,
    /// Whether a create through E2B's API may make all ports of its sandbox public.
    pub allow_public_traffic: bool,
    /// The most connections that previews hold to the sandboxes of one namespace. `None`: 1,536.
    pub preview_connections: Option<NonZeroU16>,
    /// The most open requests and preview connections, which the namespaces share. `None`: 10,000.
    pub max_requests: Option<NonZeroU32>,
    /// The bytes of memory for request bodies and collected command output, which the namespaces share. `None`: 160 MiB.
    pub max_body_memory: Option<NonZeroU64>,
    /// The open file limit of the process, which bounds requests and connections too. `None`: there is none.
    pub open_files: Option<u64>,
    /// How long a shutdown waits for requests, streams and SSH connections before it ends them.
    pub shutdown_timeout: Duration,
    /// How long a create or resume through E2B's API waits for capacity and quota, at most one hour. `None`: 50 s.
    pub e2b_queue_timeout: Option<Duration>,
    /// The settings of Judge0's API.
    pub judge0: Judge0Config,
}

/// A limit, and how to raise it.
pub(crate) struct Limit {
    pub size: usize,
    pub remedy: &'static str,
}

impl Config {
    /// The limit on open requests. Each may take two files: its client's connection, and a stream to the cluster.
    pub(crate) fn requests(&self) -> Limit {
        self.within_files(0, 40)
    }

    /// The limit on connections. Idle ones are evicted, so it need not fall with the limit on requests.
    pub(crate) fn connections(&self) -> Limit {
        self.within_files(DEFAULT_REQUESTS, 50)
    }

    /// `max_requests`, but at least `least`, and at most a percentage of the open file limit.
    fn within_files(&self, least: usize, percent: u64) -> Limit {
        let wanted = self.max_requests.map_or(DEFAULT_REQUESTS, |count| count.get() as usize).max(least);
        match self.open_files.and_then(|files| usize::try_from(files.saturating_mul(percent) / 100).ok()) {
            Some(fit) if fit < wanted => {
                Limit { size: fit, remedy: "raise the open file limit (ulimit -n) of the gateway" }
            }
            _ => Limit { size: wanted, remedy: "raise `max_requests` on the gateway" },
        }
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.max_body_memory.map_or(DEFAULT_BODY_BYTES, |bytes| bytes.get() as usize)
    }
}
