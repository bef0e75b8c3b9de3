//! Builds OCI images from Dockerfiles.
//!
//! A client calls [`check`] and [`pack_context`]. An agent implements [`Host`] and calls [`build`], which has
//! `sandkeeper-dockerfile` plan the steps, and then runs them (`execute`).
//!
//! Architecture invariant: this crate starts no process and opens no connection. The host does both, in a sandbox.

mod cache;
mod commit;
#[doc(hidden)]
pub mod exact;
mod execute;
mod files;
mod host;
mod log;

pub use cache::Cache;
pub use commit::{History, commit, commit_layers, commit_since, replaced_layers};
pub use execute::build;
pub use host::{BaseImage, Command, Container, Host, Mount, MountSource, NestedData, RootFs};
pub use log::Log;
pub use sandkeeper_dockerfile::context::{
    context_fingerprint, digest_of_archive, pack_context, pack_context_except, read_from_archive,
};
pub use sandkeeper_dockerfile::error::BuildError;
pub use sandkeeper_dockerfile::plan::{base_images, check};
pub use sandkeeper_dockerfile::references::{Descriptor, Repository};
