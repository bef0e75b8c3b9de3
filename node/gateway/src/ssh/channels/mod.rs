//! Connects SSH channels to a box: sessions to commands, and forwards to ports, sockets and listeners.
//!
//! Each channel has a task of its own, which reads from the client only as fast as the box accepts input. russh reopens a
//! channel's window only for data that has been read, so a stalled channel holds bounded memory and does not delay others.

mod end_of_write;
mod forward;
mod output;
mod reverse;
mod session;
mod signals;
mod variables;

use sandkeeper_client::{Client, v1};

pub(super) use self::end_of_write::{Readers, intercept_log};
pub(super) use self::forward::forward;
pub(super) use self::output::Output;
pub(super) use self::reverse::{Forward, MAX_REVERSE_CHANNELS, Reverse};
pub(super) use self::session::{Link, NewSession, Request, Session};
pub(super) use self::variables::Addresses;

/// How many messages russh queues for one channel. A full queue blocks the whole connection, and while a channel's input
/// is backpressured, each window adjustment for its output takes a slot. OpenSSH sends one for about 100 kB.
pub(super) const QUEUED_MESSAGES: usize = 16 * 1024;

/// A box, and a client that acts for its owner.
#[derive(Clone)]
pub(super) struct Target {
    pub(super) client: Client,
    pub(super) sandbox: v1::SandboxRef,
}
