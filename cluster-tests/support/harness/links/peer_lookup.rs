//! Finds the process that opened a connection: the kernel names the socket at the other end, and `/proc` its owner.
//! Lookups are batched, because one scan of `/proc` serves them all.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::sockets::{Sockets, held_by};
use super::{Party, Shared};

/// Attempts per lookup. A process that has just started may not be introduced yet.
const ATTEMPTS: u32 = 5;
/// The pause between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// The largest batch.
const MAX_BATCH: usize = 1_024;

/// A request to identify the peer of a connection.
#[derive(Debug)]
pub(super) struct Lookup {
    pub(super) caller: SocketAddr,
    pub(super) here: SocketAddr,
    /// The party at the other end, or `None` for a client or a closed socket.
    pub(super) answer: oneshot::Sender<Option<Party>>,
}

/// Serves lookups until the links are dropped.
///
/// # Panics
/// If the kernel does not support `sock_diag`.
pub(super) async fn look_up(mut lookups: mpsc::Receiver<Lookup>, shared: Weak<Shared>) {
    let sockets = Arc::new(Sockets::open().expect("the kernel can be asked for sockets (CONFIG_INET_DIAG)"));
    let mut open: Vec<(Lookup, u32)> = Vec::new();
    loop {
        if open.is_empty() {
            let Some(lookup) = lookups.recv().await else { return };
            open.push((lookup, 0));
        }
        while open.len() < MAX_BATCH
            && let Ok(lookup) = lookups.try_recv()
        {
            open.push((lookup, 0));
        }
        let Some(parties) = shared.upgrade().map(|shared| shared.parties.lock().clone()) else { return };
        let ends: Vec<_> = open.iter().map(|(lookup, _)| (lookup.caller, lookup.here)).collect();
        let asked = Arc::clone(&sockets);
        let Ok(found) = spawn_blocking(move || holders(&asked, &ends, &parties)).await else { return };
        let found = found.expect("the kernel answers");
        let mut left = Vec::new();
        for ((lookup, attempts), found) in open.into_iter().zip(found) {
            match found {
                Holder::Unknown if attempts + 1 < ATTEMPTS => left.push((lookup, attempts + 1)),
                // The connection may have closed meanwhile.
                Holder::Party(party) => drop(lookup.answer.send(Some(party))),
                Holder::Unknown | Holder::NoProcess => drop(lookup.answer.send(None)),
            }
        }
        open = left;
        if !open.is_empty() {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum Holder {
    Party(Party),
    /// A process that has not been introduced.
    Unknown,
    /// A client in this process, or a closed socket.
    NoProcess,
}

/// Finds the owners of the sockets that are bound to the first address and connected to the second.
fn holders(
    sockets: &Sockets,
    ends: &[(SocketAddr, SocketAddr)],
    parties: &HashMap<u32, Party>,
) -> io::Result<Vec<Holder>> {
    let inodes: Vec<_> =
        ends.iter().map(|(from, to)| sockets.inode(*from, *to)).collect::<io::Result<_>>()?;
    let me = std::process::id();
    let holder = parties.get(&me).map_or(Holder::NoProcess, |party| Holder::Party(*party));
    let mut held: HashMap<_, _> = held_by(me).into_iter().map(|inode| (inode, holder)).collect();
    // Most connections come from clients in this process.
    if inodes.iter().flatten().any(|inode| !held.contains_key(inode)) {
        for (pid, party) in parties {
            held.extend(held_by(*pid).into_iter().map(|inode| (inode, Holder::Party(*party))));
        }
    }
    let holder = |inode: Option<u64>| match inode {
        None => Holder::NoProcess,
        Some(inode) => held.get(&inode).copied().unwrap_or(Holder::Unknown),
    };
    Ok(inodes.into_iter().map(holder).collect())
}
