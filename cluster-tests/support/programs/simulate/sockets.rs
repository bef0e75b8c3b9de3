//! Gives turmoil's sockets to the product.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use sandkeeper_transport::tls::Connection;
use sandkeeper_transport::{Listener, Network};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint, Uri};
use turmoil_net::shim::tokio::net::{TcpListener, TcpStream};

use crate::world;

/// turmoil cannot bind a port again while its old connections linger. So a port stays bound, and counts as open only while a process
/// holds it too.
static PORTS: Mutex<BTreeMap<SocketAddr, Arc<TcpListener>>> = Mutex::new(BTreeMap::new());

pub fn is_open(address: SocketAddr) -> bool {
    PORTS.lock().get(&address).is_some_and(|port| Arc::strong_count(port) > 1)
}

pub async fn listen(address: SocketAddr) -> io::Result<Listener> {
    let bound = PORTS.lock().get(&address).cloned();
    let port = match bound {
        Some(port) => port,
        None => Arc::new(TcpListener::bind(address).await?),
    };
    // These connected to the previous process.
    while let Some(Ok(_)) = port.accept().now_or_never() {}
    PORTS.lock().insert(address, Arc::clone(&port));
    let connections = stream::poll_fn(move |context| {
        port.poll_accept(context).map_ok(|(socket, remote)| Connection::plain(socket, remote)).map(Some)
    });
    Ok(Listener::Simulated(connections.boxed()))
}

async fn connect(address: &str) -> io::Result<TcpStream> {
    let address: SocketAddr = address.parse().map_err(io::Error::other)?;
    TcpStream::connect(SocketAddr::new(world::resolve(address.ip()), address.port())).await
}

pub struct Dialer;

impl Network for Dialer {
    fn channel(&self, endpoint: &Endpoint, connect_timeout: Duration) -> Channel {
        endpoint.connect_with_connector_lazy(tower::service_fn(move |uri: Uri| async move {
            let address = uri.authority().map_or("", |authority| authority.as_str());
            timeout(connect_timeout, connect(address)).await?.map(TokioIo::new)
        }))
    }

    fn probe<'a>(&self, address: &'a str) -> BoxFuture<'a, io::Result<()>> {
        Box::pin(async move { connect(address).await.map(drop) })
    }
}
