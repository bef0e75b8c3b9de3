//! The Helm chart, the kustomize base, and the commands in `docs/operate/kubernetes.md`.

mod chart;
mod installation;

use std::path::Path;

/// The root of the repository.
fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is inside the repository")
}
