//! Virtual machines.

pub mod boot;
pub mod channel;
mod context;
pub mod guest;
pub mod protocol;
