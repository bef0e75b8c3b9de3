//! How checkpoint images are identified.
//!
//! The digest alone will not do. The leader records the digest that an agent reports, so a compromised agent could give
//! its volume the digest of another, and have it start from that volume's image on any agent that caches it. The leader
//! does check the owner and the sequence number in a checkpoint's name. With those in the id, a false digest finds no
//! image, and its download fails.

use sandkeeper_proto::v1::Checkpoint;
use sandkeeper_store::{CheckpointRef, Target};

use crate::record::reference;

/// The id of a checkpoint's image. It omits the cluster, which changes when the checkpoint is adopted.
pub(crate) fn image_id(checkpoint: &CheckpointRef) -> String {
    match checkpoint.target() {
        Some(Target { owner, sequence, .. }) => format!("{}-{owner}-{sequence}", checkpoint.digest),
        // The leader records no such name.
        None => checkpoint.digest.clone(),
    }
}

/// The [`image_id`] of a checkpoint in a plan or an offer.
pub(crate) fn image_of(checkpoint: &Checkpoint) -> String {
    image_id(&reference(checkpoint))
}

/// Whether `image` is the id of this checkpoint's image. A search with it parses only the names that may match.
pub(crate) fn is_image_of(image: &str, checkpoint: &Checkpoint) -> bool {
    image.starts_with(&checkpoint.digest) && image == image_of(checkpoint)
}
