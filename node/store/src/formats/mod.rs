//! The stored formats: the names of objects, and the encodings of manifests, labels and garbage lists.

pub(crate) mod envelope;
pub(crate) mod garbage;
pub(crate) mod label;
pub(crate) mod manifest;
pub(crate) mod names;
