//! The gateway's settings.

use std::num::{NonZeroU16, NonZeroU32, NonZeroU64};

pub(crate) const DEFAULT_REQUESTS: usize = 10_000;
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
    /// The most connections that previews hold to the sandboxes of one namespace. `None`: 1,536.
    pub preview_connections: Option<NonZeroU16>,
    /// The most open requests and preview connections, which the namespaces share. `None`: 10,000.
    pub max_requests: Option<NonZeroU32>,
    /// The bytes of memory for request bodies and collected command output, which the namespaces share. `None`: 160 MiB.
    pub max_body_memory: Option<NonZeroU64>,
}

impl Config {
    pub(crate) fn requests(&self) -> usize {
        self.max_requests.map_or(DEFAULT_REQUESTS, |count| count.get() as usize)
    }

    pub(crate) fn body_bytes(&self) -> usize {
        self.max_body_memory.map_or(DEFAULT_BODY_BYTES, |bytes| bytes.get() as usize)
    }
}
