//! The structure that `docs/develop/architecture.md` describes, checked against the manifests and the source.

mod arrows;
mod failpoints;
mod manifests;
mod module_graph;
mod modules;
mod readability;
mod reasons;
mod transport;
mod vocabulary;
mod workspace;
