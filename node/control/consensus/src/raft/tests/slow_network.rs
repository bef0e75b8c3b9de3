//! A cluster whose round trips are longer than its heartbeat interval.

use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{self, AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::rig::{cluster, soon};

/// The heartbeat interval, and the delay in each direction.
const INTERVAL: Duration = Duration::from_millis(10);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_succeed_when_a_round_trip_exceeds_the_heartbeat_interval() {
    let relays = parking_lot::Mutex::new(JoinSet::new());
    let (_sites, nodes) = cluster(3, |config| {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        config.advertise_peer = listener.local_addr().unwrap().to_string();
        config.heartbeat = INTERVAL;
        relays.lock().spawn(relay(TcpListener::from_std(listener).unwrap(), config.listen_peer));
    })
    .await;
    // Nothing is written, so only heartbeats can confirm these reads.
    for running in nodes.iter().chain(&nodes) {
        running.node.read_index(soon()).await.unwrap();
    }
}

async fn relay(listener: TcpListener, target: SocketAddr) {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => connections.push(connect(accepted.unwrap().0, target)),
            Some(_) = connections.next() => {}
        }
    }
}

async fn connect(mut client: TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let ((from_client, to_client), (from_server, to_server)) = (client.split(), server.split());
    tokio::select! {
        ended = copy_slowly(from_client, to_server) => ended,
        ended = copy_slowly(from_server, to_client) => ended,
    }
}

async fn copy_slowly(mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) -> io::Result<()> {
    let mut buffer = Vec::with_capacity(64 * 1024);
    while from.read_buf(&mut buffer).await? > 0 {
        sleep(INTERVAL).await;
        to.write_all(&buffer).await?;
        buffer.clear();
    }
    Ok(())
}
