//! The table of watchers. Each is a process that keeps the events of a watch, and that is handed its callers' connections.

use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::AsFd as _;

use sandkeeper_proto::v1::{self, TunnelFailureKind};

use crate::control::{Control, Received};
use crate::message::Failure;
use crate::peer::Peer;

/// How many watchers can exist at once.
const MAX_WATCHERS: usize = 32;

/// Each watcher's id and control socket. A watcher exits when its socket is closed.
#[derive(Default)]
pub(super) struct Watchers(Vec<(String, Control)>);

impl Watchers {
    /// Checks that another watcher may start, and returns an id for it.
    pub(super) fn admit(&mut self) -> Result<String, Failure> {
        self.forget_exited();
        if self.0.len() >= MAX_WATCHERS {
            let reason = format!("the sandbox already has {MAX_WATCHERS} watchers; remove one first");
            return Err(Failure::new(TunnelFailureKind::TooMany, reason));
        }
        // The id is random, so that it names no other watcher after a restart of the sandbox.
        Ok(format!("{:016x}", RandomState::new().hash_one(())))
    }

    pub(super) fn insert(&mut self, id: String, control: Control) {
        self.0.push((id, control));
    }

    /// Hands the connection to the watcher, which responds.
    pub(super) fn poll(&mut self, watcher: &v1::WatcherRef, peer: &Peer) -> Result<(), Failure> {
        let index = self.find(watcher)?;
        self.0[index].1.send(watcher, Some(peer.as_fd())).map_err(|error| {
            Failure::new(TunnelFailureKind::TooMany, format!("cannot poll the watcher now: {error}"))
        })
    }

    pub(super) fn remove(&mut self, watcher: &v1::WatcherRef) -> Result<(), Failure> {
        let index = self.find(watcher)?;
        self.0.remove(index);
        Ok(())
    }

    fn find(&mut self, watcher: &v1::WatcherRef) -> Result<usize, Failure> {
        self.forget_exited();
        self.0.iter().position(|(id, _)| *id == watcher.watcher_id).ok_or_else(|| {
            let reason = format!(
                "watcher {:?} does not exist: it was removed, it expired, or the sandbox has restarted",
                watcher.watcher_id
            );
            Failure::new(TunnelFailureKind::NotFound, reason)
        })
    }

    fn forget_exited(&mut self) {
        self.0.retain(|(_, control)| !matches!(control.receive::<()>(), Received::Closed));
    }
}
