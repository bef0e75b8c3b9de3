//! Finds the nodes behind a list of addresses.

use std::collections::BTreeSet;

use futures::future::join_all;
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::RaftNode;
use super::describe::{DESCRIBE_TIMEOUT, Described};
use crate::raft::peers::CallError;

/// Asks every node at `names` who it is. A DNS name may stand for several. Returns each address with its outcome.
pub(in crate::raft) async fn describe_all(node: &RaftNode, names: &[String]) -> Vec<(String, Described)> {
    let resolved =
        join_all(names.iter().map(|name| timeout(DESCRIBE_TIMEOUT, lookup_host(name.clone())))).await;
    let mut outcomes = Vec::new();
    let mut addresses = BTreeSet::new();
    for (name, resolved) in names.iter().zip(resolved) {
        match resolved {
            Ok(Ok(found)) => addresses.extend(found.map(|address| address.to_string())),
            Ok(Err(error)) => outcomes.push((name.clone(), Err(CallError::Unresolved(error)))),
            Err(_) => outcomes.push((name.clone(), Err(CallError::ResolutionTimedOut))),
        }
    }
    let responses = join_all(addresses.iter().map(|address| node.describe_peer(address))).await;
    outcomes.extend(addresses.into_iter().zip(responses));
    outcomes
}
