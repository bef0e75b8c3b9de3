//! The gateway's SSH server, with OpenSSH's clients.

mod audit;
mod boxes;
mod channels;
pub mod harness;
mod latency;
mod limits;
mod logins;
mod parity;
mod reverse;
mod teams;
mod vms;
