//! Tests of the documentation: the commands of the tutorial and of the recovery page work as shown, and links resolve.

mod commands;
mod links;
mod output;
mod recovery;

use std::path::Path;

/// The root of the repository.
fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is inside the repository")
}
