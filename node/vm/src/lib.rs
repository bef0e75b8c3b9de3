//! Virtual machines.

pub mod channel;
pub mod protocol;
