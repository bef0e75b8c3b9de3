//! Checkpoints of disk images in an object store.
