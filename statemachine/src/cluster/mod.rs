//! The types of what a cluster records about itself: its backups and its timeline.

pub(crate) mod backups;
pub(crate) mod timeline;
