//! Data structures that the tables and indexes are built from.

pub(super) mod counts;
pub(super) mod expiry_tree;
pub(super) mod merge;
