//! The addresses of control nodes: the configured ones, and those that the cluster advertises. Names are resolved every
//! 10 s, and at once when a connection is lost. Each lookup runs on its own, so a slow one delays no other address.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use sandkeeper_agent_base::files::{Durability, replace};
use sandkeeper_async::blocking;
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

const INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between lookups, even if many connections are lost at once.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
/// A resolver waits 5 s for each silent name server, and does so again for each search domain.
const LOOKUP_TIMEOUT: Duration = Duration::from_mins(2);
/// The most advertised control nodes that are accepted. This is far more than any Raft group has.
const MAX_LEARNED: usize = 64;
/// The key for ended sessions. Session numbers start at 1.
const ENDED_SESSIONS: u64 = 0;

/// The control nodes that each session's node advertises. A removed or partitioned node has a stale list.
type Learned = BTreeMap<u64, BTreeSet<String>>;

type Resolved = io::Result<BTreeSet<SocketAddr>>;

/// The currently known addresses of control nodes.
#[derive(Clone, Debug)]
pub(crate) struct Directory {
    addresses: watch::Receiver<BTreeSet<SocketAddr>>,
    learned: Arc<watch::Sender<Learned>>,
    hurry: Arc<Notify>,
}

impl Directory {
    /// Creates the directory, and adds the task that updates it until `token` is cancelled.
    pub(crate) fn start(servers: Vec<String>, token: CancellationToken, tasks: &mut JoinSet<()>) -> Self {
        let (directory, task) = Self::with_resolver(servers, token, |name| async move {
            Ok(tokio::net::lookup_host(name).await?.collect())
        });
        tasks.spawn(task);
        directory
    }

    fn with_resolver<F: Future<Output = Resolved> + Send + 'static>(
        servers: Vec<String>,
        token: CancellationToken,
        resolve: fn(String) -> F,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (sender, addresses) = watch::channel(BTreeSet::new());
        let hurry = Arc::new(Notify::new());
        let (learned, learned_receiver) = watch::channel(Learned::new());
        let task = keep(servers, learned_receiver, sender, Arc::clone(&hurry), token, resolve);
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
        let has_changed = self.learned.send_if_modified(|known| {
            known.remove(&ENDED_SESSIONS);
            let changed = known.get(&session) != Some(&servers);
            known.insert(session, servers);
            changed
        });
        if has_changed {
            self.look_up_now();
        }
    }

    /// Forgets an ended session. The last session's list is kept until another one replaces it.
    pub(crate) fn forget(&self, session: u64) {
        self.learned.send_modify(|known| {
            if let Some(servers) = known.remove(&session)
                && known.is_empty()
            {
                known.insert(ENDED_SESSIONS, servers);
            }
        });
    }

    /// Adds the control nodes that an earlier run with the same `servers` saved at `path`, and saves each change. Never
    /// returns. The file has `servers` in its first line, and then one address a line.
    pub(crate) async fn remember(self, path: PathBuf, servers: Vec<String>) {
        let header = servers.join(",") + "\n";
        let file = path.clone();
        let mut saved = blocking(move || std::fs::read_to_string(file)).await.unwrap_or_default();
        if let Some(names) = Self::remembered(&saved, &servers) {
            self.learn(ENDED_SESSIONS, &names);
        }
        let mut changes = self.learned.subscribe();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            let names: BTreeSet<String> = changes.borrow_and_update().values().flatten().cloned().collect();
            let text = names.iter().fold(header.clone(), |text, name| text + name.as_str() + "\n");
            if names.is_empty() || text == saved {
                continue;
            }
            let path = path.clone();
            match blocking(move || replace(&path, text.as_bytes(), Durability::Durable).map(|()| text)).await
            {
                Ok(text) => saved = text,
                Err(error) => tracing::warn!(%error, "cannot save the addresses of the control nodes"),
            }
        }
    }

    /// The addresses in a text that [`Self::remember`] has saved. None if it was saved with other `servers`.
    pub(crate) fn remembered(saved: &str, servers: &[String]) -> Option<Vec<String>> {
        let lines = saved.strip_prefix(&servers.join(","))?.strip_prefix('\n')?;
        Some(lines.lines().map(str::to_owned).collect())
    }

    /// Triggers an immediate lookup.
    pub(crate) fn look_up_now(&self) {
        self.hurry.notify_one();
    }
}

async fn keep<F: Future<Output = Resolved>>(
    servers: Vec<String>,
    learned_receiver: watch::Receiver<Learned>,
    sender: watch::Sender<BTreeSet<SocketAddr>>,
    hurry: Arc<Notify>,
    token: CancellationToken,
    resolve: fn(String) -> F,
) {
    // A name keeps its addresses until a lookup returns new ones.
    let mut known: BTreeMap<String, BTreeSet<SocketAddr>> = BTreeMap::new();
    let mut failing = BTreeSet::new();
    // Each name has at most one lookup in flight.
    let mut lookups = FuturesUnordered::new();
    let mut in_flight = BTreeSet::new();
    let mut round = pin!(next_round(None));
    loop {
        let finished: Option<(String, Resolved)> = tokio::select! {
            () = token.cancelled() => return,
            () = &mut round => None,
            Some(finished) = lookups.next() => Some(finished),
        };
        let mut names: BTreeSet<String> = learned_receiver.borrow().values().flatten().cloned().collect();
        names.extend(servers.iter().cloned());
        if let Some((server, resolved)) = finished {
            in_flight.remove(&server);
            match resolved {
                Ok(addresses) => {
                    failing.remove(&server);
                    known.insert(server, addresses);
                }
                Err(failure) => {
                    let is_new_failure = failing.insert(server.clone());
                    if is_new_failure {
                        tracing::warn!(server, %failure, "cannot resolve the name of a control node; retrying");
                    }
                }
            }
        } else {
            round.set(next_round(Some(&hurry)));
            for name in &names {
                if in_flight.insert(name.clone()) {
                    lookups.push(look_up(name.clone(), resolve));
                }
            }
        }
        known.retain(|name, _| names.contains(name));
        failing.retain(|name| names.contains(name));
        let all: BTreeSet<_> = known.values().flatten().copied().collect();
        sender.send_if_modified(|addresses| {
            let changed = *addresses != all;
            *addresses = all;
            changed
        });
    }
}

/// Waits until the names are due again. The first round has no `hurry`, and is due at once.
async fn next_round(hurry: Option<&Notify>) {
    if let Some(hurry) = hurry {
        sleep(MIN_INTERVAL).await;
        let _ = timeout(INTERVAL, hurry.notified()).await;
    }
}

async fn look_up<F: Future<Output = Resolved>>(name: String, resolve: fn(String) -> F) -> (String, Resolved) {
    let resolved = match timeout(LOOKUP_TIMEOUT, resolve(name.clone())).await {
        Ok(Ok(addresses)) if addresses.is_empty() => Err(io::Error::other("the name has no addresses")),
        Ok(resolved) => resolved,
        Err(_) => Err(io::Error::other(format!("no response within {LOOKUP_TIMEOUT:?}"))),
    };
    (name, resolved)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_that_release_0_4_0_saved_are_read() {
        let saved = include_str!("../../golden/0.4.0/servers");
        let remembered = Directory::remembered(saved, &["10.0.0.1:7600".to_owned()]).unwrap();
        assert_eq!(remembered, ["10.0.0.1:7600", "10.0.0.2:7600"]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_lookup_counts_and_delays_no_other() {
        // Each name is the duration of its lookup in seconds.
        let resolve = |name: String| async move {
            let seconds: u16 = name.parse().unwrap();
            sleep(Duration::from_secs(seconds.into())).await;
            Ok(BTreeSet::from([SocketAddr::from(([127, 0, 0, 1], seconds))]))
        };
        let servers = ["1000", "30", "7"].map(str::to_owned).to_vec();
        let (directory, task) = Directory::with_resolver(servers, CancellationToken::new(), resolve);
        let task = tokio::spawn(task);
        let mut addresses = directory.subscribe();
        for (count, seconds) in [(1, 8), (2, 24)] {
            let found = addresses.wait_for(|known| known.len() == count);
            timeout(Duration::from_secs(seconds), found).await.unwrap().unwrap();
        }
        task.abort();
    }

    #[tokio::test]
    async fn servers_are_resolved_and_invalid_ones_are_skipped() {
        let token = CancellationToken::new();
        let servers = ["127.0.0.1:7600", "localhost:7610", "no-such-name.invalid:1"];
        let mut tasks = JoinSet::new();
        let directory = Directory::start(servers.map(str::to_owned).to_vec(), token.clone(), &mut tasks);
        let mut addresses = directory.subscribe();
        let known = addresses
            .wait_for(|known| {
                [7600, 7610].iter().all(|port| known.iter().any(|address| address.port() == *port))
            })
            .await
            .unwrap()
            .clone();
        assert!(known.contains(&"127.0.0.1:7600".parse().unwrap()));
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
        tasks.join_all().await;
    }
}
