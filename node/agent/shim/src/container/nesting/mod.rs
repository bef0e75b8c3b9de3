//! Sets up a container that can run containers (`docs/develop/decisions/078-nesting.md`).
//!
//! Its root has all capabilities in a user namespace, which owns its network and mounts. What confines it is therefore
//! kept out of its reach: the limits are on a parent control group, the packet filter is at the far end of its link, and
//! the flags of its mounts are locked.

pub(crate) mod groups;
pub(crate) mod mounts;
pub mod namespaces;
