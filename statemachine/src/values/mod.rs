//! The plain values that all other modules build on: identifiers, amounts and string maps.

pub(crate) mod allotment;
pub(crate) mod ids;
pub(crate) mod overcommit;
pub(crate) mod owner;
pub(crate) mod resources;
pub(crate) mod text_map;
