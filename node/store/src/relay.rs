//! The requests of an agent that reaches the store through control nodes. `relay_server` serves them.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::checkpoint::CheckpointRef;
use crate::error::Error;

/// The most names in one call of [`Relay::sizes`].
pub(crate) const MAX_NAMES: usize = 1_024;

/// The store and the checkpoint that relayed requests apply to.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Scope {
    /// The URL that the cluster has recorded.
    pub store_url: String,
    /// The checkpoint that is read, continued or repaired.
    pub checkpoint: Option<CheckpointRef>,
}

/// What a control node has found out about the checkpoint of a [`Scope`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Checked {
    /// The agent may read and repair it.
    pub readable: bool,
    /// A description of the checkpoint's missing data, if any. The packs were not read.
    pub damage: Option<String>,
}

/// Carries requests to a [`RelayServer`](crate::RelayServer). It must give each request a deadline.
pub trait Relay: Send + Sync {
    /// Checks the cluster's marker, and the scope's checkpoint if it has one.
    fn check<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Result<Checked, Error>>;

    /// The sizes of those objects that exist.
    fn sizes<'a>(
        &'a self,
        scope: &'a Scope,
        names: Vec<String>,
    ) -> BoxFuture<'a, Result<BTreeMap<String, u64>, Error>>;

    /// Fills the empty `buffer` with exactly this non-empty part of an object.
    fn read<'a>(
        &'a self,
        scope: &'a Scope,
        name: &'a str,
        range: Range<u64>,
        buffer: &'a mut Vec<u8>,
    ) -> BoxFuture<'a, Result<(), Error>>;

    /// Creates an object.
    fn create<'a>(&'a self, scope: &'a Scope, name: &'a str, data: Bytes)
    -> BoxFuture<'a, Result<(), Error>>;
}
