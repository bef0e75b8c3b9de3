//! Virtual machines: QEMU and its runner on the host, and process 1 of the guest.

pub mod boot;
pub mod channel;
pub mod client;
mod context;
pub mod guest;
pub mod memory;
pub mod protocol;
pub mod qemu;
pub mod runner;
