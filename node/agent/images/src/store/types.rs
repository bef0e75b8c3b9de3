//! The values that both kinds of store exchange with their callers.

use std::collections::HashMap;

use containerd_api::services::images::v1::Image as Record;
use containerd_api::types::Descriptor;
use sandkeeper_image_format::error::{ContainerdFault, ImageError};
use sandkeeper_vocabulary::{labels, nanos};

/// The labels of an image that was pulled for a sandbox, not by an operator, and may be evicted.
pub(crate) fn evictable_labels() -> HashMap<String, String> {
    // containerd drops labels without a value.
    HashMap::from([(labels::PULLED_FOR.to_owned(), "sandbox".to_owned())])
}

/// Whether an image has the [`evictable_labels`].
pub(crate) fn is_evictable(image_labels: &HashMap<String, String>) -> bool {
    image_labels.contains_key(labels::PULLED_FOR)
}

/// When a name last changed its target, in Unix nanoseconds.
pub(crate) fn updated(record: &Record) -> i64 {
    let time = record.updated_at.unwrap_or_default();
    time.seconds * nanos::SECOND + i64::from(time.nanos)
}

/// One layer: its blob, and its expected digests when unpacked.
#[derive(Clone, Debug)]
pub(crate) struct Layer {
    /// The blob, compressed or not.
    pub(crate) blob: Descriptor,
    /// The digest of its tar.
    pub(crate) diff_id: String,
    /// The snapshot of this layer on top of all below it.
    pub(crate) chain_id: String,
}

/// The expected digest and size of a blob.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expected {
    /// Its digest. Empty: it is computed.
    pub(crate) digest: String,
    /// Its size in bytes. 0: unknown.
    pub(crate) size: u64,
}

/// A handle to a store that protects what it creates or finds from garbage collection, until the lease ends.
pub(crate) struct Leased<S, L> {
    pub(crate) store: S,
    pub(crate) lease: L,
}

/// The result of opening a blob.
#[derive(Debug)]
pub(crate) enum Opened<W> {
    /// It already exists, and the store's lease now protects it.
    Exists,
    /// Another writer has it open.
    Busy,
    /// It can be written.
    Writer(W),
}

/// The result of committing a blob.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Committed {
    /// It is stored with this digest.
    As(String),
    /// It does not match what was expected. Holds the reason.
    Mismatch(String),
}

impl<W> Opened<W> {
    pub(super) fn map<V>(self, convert: impl FnOnce(W) -> V) -> Opened<V> {
        match self {
            Self::Exists => Opened::Exists,
            Self::Busy => Opened::Busy,
            Self::Writer(writer) => Opened::Writer(convert(writer)),
        }
    }
}

impl Layer {
    /// Checks the digest of the tar stream that was unpacked.
    pub(super) fn verify(&self, digest: &str) -> Result<(), UnpackError> {
        if digest == self.diff_id {
            return Ok(());
        }
        Err(UnpackError::Corrupt(format!(
            "layer {} unpacks to {digest}, but the image configuration expects {}",
            self.blob.digest, self.diff_id
        )))
    }
}

/// Why a layer cannot be unpacked.
#[derive(Debug)]
pub(crate) enum UnpackError {
    /// The layer is malformed, or does not match the image's description.
    Corrupt(String),
    Store(ImageError),
}

impl From<ImageError> for UnpackError {
    fn from(error: ImageError) -> Self {
        Self::Store(error)
    }
}

impl From<ContainerdFault> for UnpackError {
    fn from(fault: ContainerdFault) -> Self {
        Self::Store(fault.into())
    }
}
