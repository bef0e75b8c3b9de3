//! Builds OCI images from Dockerfiles.
//!
//! A client calls [`check`] and [`pack_context`]. An agent implements [`Host`] and calls [`build`], which parses the
//! Dockerfile (`dockerfile`), evaluates it without side effects (`plan`), and then runs its steps (`execute`).
//!
//! Architecture invariant: this crate starts no process and opens no connection. The host does both, in a sandbox.

mod cache;
mod commit;
mod context;
mod digest;
mod dockerfile;
mod error;
#[doc(hidden)]
pub mod exact;
mod execute;
mod files;
mod host;
mod image;
mod log;
mod plan;

pub use cache::Cache;
pub use commit::{History, commit, commit_layers, commit_since, replaced_layers};
pub use context::{
    context_fingerprint, digest_of_archive, pack_context, pack_context_except, read_from_archive,
};
pub use error::BuildError;
pub use execute::build;
pub use host::{
    BaseImage, Command, Container, Descriptor, Host, Mount, MountSource, NestedData, Repository, RootFs,
};
pub use log::Log;
pub use plan::{base_images, check};
