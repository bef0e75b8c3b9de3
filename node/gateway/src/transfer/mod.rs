//! Streams content between an HTTP body and a file of a sandbox or a blob, in bounded memory.

mod blob;
mod download;
mod range;
mod unbuffered;
mod upload;

use std::time::Duration;

use sandkeeper_client::Reason;

pub(crate) use self::blob::{download_blob, is_blob_digest, upload_blob};
pub(crate) use self::download::{OPAQUE, download};
pub(crate) use self::range::{download_part, has_range, requested_range, unsatisfiable};
pub(crate) use self::unbuffered::UNBUFFERED;
pub(crate) use self::upload::{
    Content, Gathered, content, declared_size, discard, gather, installed, upload,
};
use crate::error::ApiError;

/// A transfer fails if the client or the sandbox makes no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

fn sandbox_stalled() -> ApiError {
    let message = "the sandbox has stopped transferring the file; it may be suspended or overloaded";
    ApiError::new(Reason::DeadlineExceeded, message)
}
