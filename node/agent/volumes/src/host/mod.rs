//! The files, mounts and tools on this machine. Everything here blocks.

mod copies;
mod ext4;
mod extents;
mod freeze;
mod health;
mod kernel;
mod layout;
mod ledger;
mod loops;
mod lost_files;
mod modelled;
mod overflow;
mod raw;
mod recovery;
mod sources;
mod space;
mod storage;
mod tools;

pub use kernel::Kernel;
pub(crate) use layout::Host;
pub use overflow::Overflow;
pub use recovery::clean_up;
pub use space::default_capacity;
pub use tools::supported;
