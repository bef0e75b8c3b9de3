//! The gateway's SSH server, with OpenSSH's clients.

mod boxes;
mod harness;
mod latency;
mod logins;
