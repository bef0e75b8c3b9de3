//! The addresses of control nodes: the configured ones, and those that the cluster advertises. Names are resolved every
//! 10 s, and at once when a connection is lost.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between lookups, even if many connections are lost at once.
const LEAST_PAUSE: Duration = Duration::from_secs(1);
const LOOK_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// The most advertised control nodes that are accepted. This is far more than any Raft group has.
const MAX_LEARNED: usize = 64;
/// The key for ended sessions. Session numbers start at 1.
const OVER: u64 = 0;

/// The control nodes that each session's node advertises. A removed or partitioned node has a stale list.
type Learned = BTreeMap<u64, BTreeSet<String>>;

/// The currently known addresses of control nodes.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    addresses: watch::Receiver<BTreeSet<SocketAddr>>,
    learned: Arc<watch::Sender<Learned>>,
    hurry: Arc<Notify>,
}

impl Directory {
    /// The directory, and the task that updates it until `token` is cancelled.
    pub(crate) fn new(
        servers: Vec<String>,
        token: CancellationToken,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (sender, addresses) = watch::channel(BTreeSet::new());
        let hurry = Arc::new(Notify::new());
        let (learned, learned_receiver) = watch::channel(Learned::new());
        let task = keep(servers, learned_receiver, sender, Arc::clone(&hurry), token);
        (Self { addresses, learned: Arc::new(learned), hurry }, task)
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeSet<SocketAddr>> {
        self.addresses.clone()
    }

    pub(crate) fn has(&self, address: SocketAddr) -> bool {
        self.addresses.borrow().contains(&address)
    }

    /// Records the control nodes that a session's node advertises.
    pub(crate) fn learn(&self, session: u64, servers: &[String]) {
        let servers: BTreeSet<_> = servers.iter().take(MAX_LEARNED).cloned().collect();
        let news = self.learned.send_if_modified(|known| {
            known.remove(&OVER);
            let changed = known.get(&session) != Some(&servers);
            known.insert(session, servers);
            changed
        });
        if news {
            self.look_up_now();
        }
    }

    /// Forgets an ended session. The last session's list is kept until another one replaces it.
    pub(crate) fn forget(&self, session: u64) {
        self.learned.send_modify(|known| {
            if let Some(servers) = known.remove(&session)
                && known.is_empty()
            {
                known.insert(OVER, servers);
            }
        });
    }

    /// Triggers an immediate lookup.
    pub(crate) fn look_up_now(&self) {
        self.hurry.notify_one();
    }
}

async fn keep(
    servers: Vec<String>,
    learned_receiver: watch::Receiver<Learned>,
    sender: watch::Sender<BTreeSet<SocketAddr>>,
    hurry: Arc<Notify>,
    token: CancellationToken,
) {
    // A name keeps its addresses until a lookup returns new ones.
    let mut known: BTreeMap<String, BTreeSet<SocketAddr>> = BTreeMap::new();
    let mut failing = BTreeSet::new();
    loop {
        let mut names: BTreeSet<String> = learned_receiver.borrow().values().flatten().cloned().collect();
        names.extend(servers.iter().cloned());
        known.retain(|name, _| names.contains(name));
        failing.retain(|name| names.contains(name));
        for server in names {
            let look_up = timeout(LOOK_UP_TIMEOUT, tokio::net::lookup_host(server.as_str())).await;
            let failure = match look_up.map(|found| found.map(Iterator::collect::<BTreeSet<_>>)) {
                Ok(Ok(addresses)) => {
                    if addresses.is_empty() {
                        "the name has no addresses".to_owned()
                    } else {
                        failing.remove(&server);
                        known.insert(server, addresses);
                        continue;
                    }
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => format!("no response within {LOOK_UP_TIMEOUT:?}"),
            };
            if failing.insert(server.clone()) {
                tracing::warn!(server, failure, "cannot resolve the name of a control node; retrying");
            }
        }
        let all: BTreeSet<_> = known.values().flatten().copied().collect();
        sender.send_if_modified(|addresses| {
            let changed = *addresses != all;
            *addresses = all;
            changed
        });
        tokio::select! {
            () = token.cancelled() => return,
            () = tokio::time::sleep(LEAST_PAUSE) => {}
        }
        tokio::select! {
            () = token.cancelled() => return,
            () = hurry.notified() => {}
            () = tokio::time::sleep(INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn servers_are_resolved_and_invalid_ones_are_skipped() {
        let token = CancellationToken::new();
        let servers = ["127.0.0.1:7600", "localhost:7610", "no-such-name.invalid:1"];
        let (directory, task) = Directory::new(servers.map(str::to_owned).to_vec(), token.clone());
        let task = tokio::spawn(task);
        let mut addresses = directory.subscribe();
        let known = addresses.wait_for(|known| known.len() >= 2).await.unwrap().clone();
        assert!(known.contains(&"127.0.0.1:7600".parse().unwrap()));
        assert!(known.iter().any(|address| address.port() == 7610));
        let learned = "127.0.0.1:7620".parse().unwrap();
        assert!(!directory.has(learned));
        directory.learn(1, &["127.0.0.1:7620".to_owned()]);
        addresses.wait_for(|known| known.contains(&learned)).await.unwrap();
        // Another node has a stale list.
        let stale = "127.0.0.1:7630".parse().unwrap();
        directory.learn(2, &["127.0.0.1:7630".to_owned()]);
        let known = addresses.wait_for(|known| known.contains(&stale)).await.unwrap().clone();
        assert!(known.contains(&learned));
        directory.forget(2);
        directory.look_up_now();
        addresses.wait_for(|known| !known.contains(&stale)).await.unwrap();
        // No node is reachable, so all are tried.
        directory.forget(1);
        assert!(directory.learned.borrow().values().flatten().eq(["127.0.0.1:7620"]));
        directory.learn(3, &[]);
        addresses.wait_for(|known| !known.contains(&learned)).await.unwrap();
        assert!(directory.has("127.0.0.1:7600".parse().unwrap()), "what it was told at its start stays");
        token.cancel();
        task.await.unwrap();
    }
}
