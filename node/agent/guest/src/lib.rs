//! The earlier name of the crate `sandkeeper-supervisor`.

pub use sandkeeper_supervisor::*;
