//! The agent's volume manager. It follows the leader's `VolumePlan`: it mounts volumes for sandboxes, checkpoints
//! them to the volume store, and reports its copies.
//!
//! A volume is a sparse ext4 image. A checkpoint freezes the file system, reflinks the image, thaws the file system,
//! and then uploads the reflink.
//!
//! A virtual machine gets the image itself, which marks the copy for good. Architecture invariant: the host never
//! mounts, checks, resizes or parses the file system of a marked copy, because a guest controls every byte of it.
//!
//! The module `plan` decides what to do and performs no I/O. `reconcile` runs its steps, either on real images
//! (`disk` and `host`) or without any (`simulated`).

mod config;
mod disk;
#[doc(hidden)]
pub mod disk_space;
mod error;
mod guest_sync;
mod host;
mod image_id;
mod lineage;
mod manager;
mod plan;
mod reconcile;
mod record;
mod simulated;
mod startup;
mod step;
mod store_check;
mod temp_file;
mod transfer;

pub use config::{Config, Reserve};
pub use error::{MountError, Unsupported};
#[doc(hidden)]
pub use host::Kernel;
pub use host::{Overflow, clean_up, default_capacity, supported};
pub use manager::Volumes;
pub use plan::Inventory;
pub use step::Mounted;
