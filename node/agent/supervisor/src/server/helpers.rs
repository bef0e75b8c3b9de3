//! A table of watchers or listeners. Each is a process that is handed the connections of its later callers.

use std::hash::{BuildHasher as _, RandomState};
use std::os::fd::AsFd as _;

use prost::Message;
use sandkeeper_proto::v1::TunnelFailureKind;

use crate::control::{Control, Received};
use crate::message::Failure;
use crate::peer::Peer;

pub(super) struct Helpers {
    /// What messages call one of them.
    noun: &'static str,
    /// How many can exist at once.
    limit: usize,
    entries: Vec<Helper>,
}

struct Helper {
    id: String,
    /// The process ends when this is closed.
    control: Control,
}

impl Helpers {
    pub(super) fn watchers() -> Self {
        Self { noun: "watcher", limit: 32, entries: Vec::new() }
    }

    pub(super) fn listeners() -> Self {
        Self { noun: "listener", limit: 128, entries: Vec::new() }
    }

    /// Checks that another one may start, and returns an id for it.
    pub(super) fn admit(&mut self) -> Result<String, Failure> {
        self.forget_exited();
        if self.entries.len() >= self.limit {
            let reason = format!("the sandbox already has {} {}s; remove one first", self.limit, self.noun);
            return Err(Failure::new(TunnelFailureKind::TooMany, reason));
        }
        // The id is random, so that it names no other one after a restart of the sandbox.
        Ok(format!("{:016x}", RandomState::new().hash_one(())))
    }

    pub(super) fn insert(&mut self, id: String, control: Control) {
        self.entries.push(Helper { id, control });
    }

    /// Hands a request and its connection to the process, which responds.
    pub(super) fn hand_over(&mut self, id: &str, request: &impl Message, peer: &Peer) -> Result<(), Failure> {
        let index = self.find(id)?;
        self.entries[index].control.send(request, Some(peer.as_fd())).map_err(|error| {
            Failure::new(TunnelFailureKind::TooMany, format!("cannot reach the {} now: {error}", self.noun))
        })
    }

    pub(super) fn remove(&mut self, id: &str) -> Result<(), Failure> {
        let index = self.find(id)?;
        self.entries.remove(index);
        Ok(())
    }

    fn find(&mut self, wanted: &str) -> Result<usize, Failure> {
        self.forget_exited();
        self.entries.iter().position(|helper| helper.id == wanted).ok_or_else(|| {
            let reason = format!(
                "{} {wanted:?} does not exist: it was removed, it expired, or the sandbox has restarted",
                self.noun
            );
            Failure::new(TunnelFailureKind::NotFound, reason)
        })
    }

    fn forget_exited(&mut self) {
        self.entries.retain(|helper| !matches!(helper.control.receive::<()>(), Received::Closed));
    }
}
