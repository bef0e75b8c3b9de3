//! The earlier name of the crate `sandkeeper-supervisor`, which this crate re-exports whole.
//!
//! It exists only because a release had that name, and a released path keeps compiling. Nothing new belongs here.

pub use sandkeeper_supervisor::*;
