//! Forks copies of this program, passes them open files, and reaps them.

pub(crate) mod children;
pub mod client;
pub(crate) mod server;
pub(crate) mod socket;
