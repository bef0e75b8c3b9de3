//! The gateway's SSH server, with OpenSSH's clients.

mod boxes;
mod channels;
mod harness;
mod latency;
mod limits;
mod logins;
mod vms;
