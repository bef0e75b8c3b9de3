//! The proxy listener that a node advertises in place of its own port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::carry::{Way, carry};
use super::peer_lookup::Lookup;
use super::{Counters, Party, Shared};

/// How often a closed listener checks whether its node is back.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Accepts connections until the future is dropped. While the node's port is closed, this listener is closed too, so
/// clients are refused as they would be without the proxy.
pub(super) async fn open(mut listener: TcpListener, behind: SocketAddr, to: Party, shared: Arc<Shared>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                if let Ok((stream, from)) = accepted {
                    connections.spawn(connect(stream, from, behind, to, Arc::clone(&shared)));
                }
            }
            Some(ended) = connections.join_next() => {
                if matches!(ended, Ok(Err(NodeDown))) {
                    listener = close(listener, behind).await;
                }
            }
        }
    }
}

/// Closes the listener, and binds it again when the node listens.
async fn close(listener: TcpListener, behind: SocketAddr) -> TcpListener {
    let address = listener.local_addr().expect("a listener has an address");
    drop(listener);
    while TcpStream::connect(behind).await.is_err() {
        sleep(POLL_INTERVAL).await;
    }
    TcpListener::bind(address).await.expect("nobody else takes a port of a test")
}

/// The node refused the connection.
struct NodeDown;

async fn connect(
    caller: TcpStream,
    address: SocketAddr,
    behind: SocketAddr,
    to: Party,
    shared: Arc<Shared>,
) -> Result<(), NodeDown> {
    let Ok(here) = caller.local_addr() else { return Ok(()) };
    // Peer lookups are expensive and refused clients retry at once, so find a dead node first.
    let mut early = None;
    if shared.conditions.borrow().values().all(|quality| !quality.cut) {
        early = Some(TcpStream::connect(behind).await.map_err(|_| NodeDown)?);
    }
    let (answer, answered) = oneshot::channel();
    // This fails only when the links are dropped.
    let _ = shared.lookups.send(Lookup { caller: address, here, answer }).await;
    let Ok(from) = answered.await else { return Ok(()) };
    let ways = from.map(|from| ((from, to), (to, from)));
    let mut breaks = shared.breaks.subscribe();
    let seen = breaks.borrow_and_update().0;
    if let Some((there, back)) = ways {
        // The node must not see the connection while the link is cut.
        let mut conditions = shared.conditions.subscribe();
        let cut = |way| conditions.borrow().get(&way).is_some_and(|quality| quality.cut);
        [there, back].into_iter().filter(|way| cut(*way)).for_each(|way| shared.hold(way));
        let open = conditions.wait_for(|conditions| {
            let cut = |way| conditions.get(&way).is_some_and(|quality| quality.cut);
            !cut(there) && !cut(back)
        });
        if open.await.is_err() {
            return Ok(());
        }
    }
    let node = match early {
        Some(node) => node,
        None => TcpStream::connect(behind).await.map_err(|_| NodeDown)?,
    };
    let _ = (caller.set_nodelay(true), node.set_nodelay(true));
    let ((from_caller, to_caller), (from_node, to_node)) = (caller.into_split(), node.into_split());
    let way = |way: Option<(Party, Party)>| Way::new(way, Arc::clone(&shared));
    let broken =
        breaks.wait_for(|(count, whose)| *count != seen && from.is_some_and(|from| whose.contains(&from)));
    // The connection ends when either direction ends.
    tokio::select! {
        () = carry(from_caller, to_node, way(ways.map(|ways| ways.0))) => {}
        () = carry(from_node, to_caller, way(ways.map(|ways| ways.1))) => {}
        _ = broken => Counters::count(&shared.counters.broken),
    }
    Ok(())
}
