//! Blob transfers. They have no deadline, and fail only when they stop making progress.

mod download;
mod job_data;
mod upload;

use std::time::Duration;

use aws_lc_rs::digest::{Digest, SHA256, digest};
pub use download::BlobDownload;
pub use upload::UploadError;

use crate::client::Client;

/// An attempt fails if no data moves for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The shortest time for which an interrupted transfer tries to reach a server. It covers a brief loss of the quorum.
const RESUME_DEADLINE: Duration = Duration::from_secs(60);

impl Client {
    /// The client for a transfer that has begun.
    fn for_resuming(&self) -> Self {
        self.with_deadline(self.deadline().max(RESUME_DEADLINE))
    }
}

/// Returns the digest that addresses `data` as a blob: `sha256:` and 64 hexadecimal digits.
pub fn blob_digest(data: &[u8]) -> String {
    format_digest(digest(&SHA256, data))
}

fn format_digest(hash: Digest) -> String {
    format!("sha256:{}", hex::encode(hash))
}
