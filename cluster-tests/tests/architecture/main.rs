//! The structure that `docs/architecture.md` describes, checked against the manifests and the source.

mod arrows;
mod module_graph;
