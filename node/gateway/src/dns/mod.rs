//! An authoritative DNS server for `NAME.NAMESPACE.sandkeeper.`, over UDP and TCP.
//!
//! hickory reads and writes the messages. Its server is not used, because it bounds neither queries nor connections.

mod directory;
mod rate;
mod zone;

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::time::{sleep, timeout};

use self::directory::Directory;
use self::zone::Transport;
use crate::gateway::Gateway;

/// The most UDP queries in progress. Further ones wait in the socket's buffer, or are dropped by the kernel.
const MAX_UDP_QUERIES: usize = 256;
/// The most TCP connections. Further ones wait to be accepted.
const MAX_TCP_CONNECTIONS: usize = 128;
/// The timeout for one TCP query, from the previous response to this query's response.
const TCP_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest query. The rest of a larger datagram is lost.
const MAX_QUERY_BYTES: usize = 4_096;
/// The pause after a socket has failed, for example for lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// The sockets of a gateway's DNS server.
#[derive(Debug)]
pub struct DnsListener {
    udp: UdpSocket,
    tcp: TcpListener,
}

impl DnsListener {
    /// Binds `address` for TCP and UDP.
    pub async fn bind(address: SocketAddr) -> io::Result<Self> {
        let tcp = sandkeeper_transport::bind(address).await?;
        Ok(Self { udp: UdpSocket::bind(tcp.local_addr()?).await?, tcp })
    }

    /// The address of both sockets.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Answers queries in a task of `gateway`, until that stops.
    pub fn spawn(self, gateway: &Gateway) {
        let directory = Directory::new(gateway.clone());
        let stopping = gateway.stopping().clone();
        gateway.tasks().spawn(stopping.run_until_cancelled_owned(async move {
            tokio::join!(serve_udp(&self.udp, &directory), serve_tcp(&self.tcp, &directory));
        }));
    }
}

async fn serve_udp(socket: &UdpSocket, directory: &Directory) {
    let queries = stream::repeat(()).then(|()| async move {
        let mut query = Vec::with_capacity(MAX_QUERY_BYTES);
        let received = socket.recv_buf_from(&mut query).await;
        Some((query, paused_on_error(received).await?.1))
    });
    let respond = |query: Option<(Vec<u8>, SocketAddr)>| async move {
        if let Some((query, peer)) = query
            && let Some(response) = zone::respond(&query, Transport::Udp, directory).await
            && let Err(error) = socket.send_to(&response, peer).await
        {
            tracing::debug!(%peer, %error, "cannot send a DNS response");
        }
    };
    queries.for_each_concurrent(MAX_UDP_QUERIES, respond).await;
}

async fn serve_tcp(listener: &TcpListener, directory: &Directory) {
    let connections =
        stream::repeat(()).then(|()| async move { paused_on_error(listener.accept().await).await });
    let serve = |accepted: Option<(TcpStream, SocketAddr)>| async move {
        if let Some((mut socket, _)) = accepted {
            while let Ok(Some(())) = timeout(TCP_TIMEOUT, exchange(&mut socket, directory)).await {}
        }
    };
    connections.for_each_concurrent(MAX_TCP_CONNECTIONS, serve).await;
}

/// Answers one query. `None`: the connection must be closed.
async fn exchange(socket: &mut TcpStream, directory: &Directory) -> Option<()> {
    let length = socket.read_u16().await.ok().map(usize::from).filter(|length| *length <= MAX_QUERY_BYTES)?;
    let mut query = vec![0; length];
    socket.read_exact(&mut query).await.ok()?;
    let response = zone::respond(&query, Transport::Tcp, directory).await?;
    let length = u16::try_from(response.len()).ok()?.to_be_bytes();
    socket.write_all(&[length.as_slice(), &response].concat()).await.ok()
}

async fn paused_on_error<T>(result: io::Result<T>) -> Option<T> {
    if let Err(error) = &result {
        tracing::warn!(%error, "cannot receive a DNS query");
        sleep(ERROR_PAUSE).await;
    }
    result.ok()
}
