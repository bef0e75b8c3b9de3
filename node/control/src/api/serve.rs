//! The server of the API port: all services, their limits, health and reflection.

use std::future::ready;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Once;
use std::time::Duration;

use futures::{Stream, StreamExt};
use nix::sys::resource::{Resource, getrlimit};
use sandkeeper_proto::MAX_MESSAGE_BYTES;
use sandkeeper_proto::encoded::event_service_server::EventServiceServer;
use sandkeeper_proto::v1::access_service_server::AccessServiceServer;
use sandkeeper_proto::v1::agent_service_server::{AgentService, AgentServiceServer};
use sandkeeper_proto::v1::certificate_service_server::CertificateServiceServer;
use sandkeeper_proto::v1::cluster_service_server::ClusterServiceServer;
use sandkeeper_proto::v1::fleet_service_server::FleetServiceServer;
use sandkeeper_proto::v1::sandbox_service_server::SandboxServiceServer;
use sandkeeper_proto::v1::volume_service_server::VolumeServiceServer;
use sandkeeper_transport::{Http2Limits, Keepalive, grpc_server};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic_health::ServingStatus;
use tonic_reflection::server::Builder;
use tower::util::MapResponseLayer;

use super::health::{public_descriptors, report_health, set_all};
use super::{Api, oversized, status};
use crate::access::AccessLayer;
use crate::security::Port;

/// The most concurrent streams of one connection.
pub const MAX_STREAMS: u32 = 1_024;
/// The flow-control window of one stream, in bytes.
const STREAM_WINDOW: u32 = 1024 * 1024;

/// The connection window covers sixteen streams, so a stream that nobody reads does not block the others.
const LIMITS: Http2Limits = Http2Limits {
    max_streams: MAX_STREAMS,
    stream_window: STREAM_WINDOW,
    connection_window: 16 * STREAM_WINDOW,
};

const KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(10), timeout: Duration::from_secs(10) };
/// How long streams may take to end at shutdown before their connections are closed.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// File descriptors reserved for the log, snapshots and peers. A node stops if it cannot open a log file, and too many
/// clients would stop every node at once.
const RESERVED_FILES: RawFd = 256;

/// The lowest open file limit that leaves enough for clients and agents.
pub(crate) const LEAST_FILES: RawFd = 2 * RESERVED_FILES;

/// How many files this process may have open.
pub(crate) fn open_files() -> io::Result<RawFd> {
    let (most, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(RawFd::try_from(most).unwrap_or(RawFd::MAX))
}

/// Closes new connections while only the reserved file descriptors are free. A new socket gets the lowest free number.
fn within(
    incoming: impl Stream<Item = io::Result<TcpStream>>,
    open_files: RawFd,
) -> impl Stream<Item = io::Result<TcpStream>> {
    incoming.filter(move |accepted| {
        let fits = accepted.as_ref().map_or(true, |stream| stream.as_raw_fd() < open_files - RESERVED_FILES);
        if !fits {
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| {
                tracing::warn!(
                    open_files,
                    "refusing connections: this node has reached its open file limit (ulimit -n, or LimitNOFILE in \
                     its systemd unit); this is logged only once"
                );
            });
        }
        ready(fits)
    })
}

/// Serves clients and agents at `listener` until `stop`, and then briefly for the calls in progress.
///
/// # Errors
/// If accepting connections fails for good, or the descriptors of this build are not valid.
pub async fn serve<A: AgentService>(
    listener: TcpListener,
    api: Api,
    agents: A,
    stop: CancellationToken,
) -> io::Result<()> {
    let (reporter, health) = tonic_health::server::health_reporter();
    set_all(&reporter, ServingStatus::NotServing).await;
    let tasks = api.inner.tasks.clone();
    tasks.spawn(report_health(api.clone(), reporter, stop.clone()));
    tasks.spawn(api.clone().sweep());
    let reflection = || {
        Builder::configure()
            .register_file_descriptor_set(public_descriptors())
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    let acceptor = api.parts().raft.security().acceptor(Port::Api);
    let server = grpc_server(LIMITS, KEEPALIVE)
        .layer(MapResponseLayer::new(oversized::translate_response))
        .layer(AccessLayer { gate: api.inner.gate.clone(), status: status::denied })
        .add_service(AccessServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(SandboxServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(EventServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(CertificateServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(FleetServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(VolumeServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(ClusterServiceServer::new(api).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(AgentServiceServer::new(agents).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(health)
        .add_service(reflection().build_v1().map_err(io::Error::other)?)
        .add_service(reflection().build_v1alpha().map_err(io::Error::other)?)
        .serve_with_incoming_shutdown(
            acceptor.accept(within(sandkeeper_transport::incoming(listener), open_files()?)),
            stop.clone().cancelled_owned(),
        );
    tokio::pin!(server);
    tokio::select! {
        served = &mut server => return served.map_err(io::Error::other),
        () = stop.cancelled() => {}
    }
    tasks.close();
    // Clients that keep their connections open must not delay the shutdown.
    let ends = async { tokio::join!(server, tasks.wait()).0 };
    timeout(STOP_TIMEOUT, ends).await.unwrap_or(Ok(())).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn connections_leave_files_for_the_log() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let most = open_files().unwrap();
        assert!(most > RESERVED_FILES);
        let mut incoming = Box::pin(within(sandkeeper_transport::incoming(listener), most));
        let (client, served) = tokio::join!(TcpStream::connect(address), incoming.next());
        assert!(client.is_ok() && served.unwrap().is_ok());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        // As if all others were open.
        let mut incoming = Box::pin(within(sandkeeper_transport::incoming(listener), RESERVED_FILES));
        let mut client = TcpStream::connect(address).await.unwrap();
        tokio::select! {
            served = incoming.next() => panic!("it is served: {served:?}"),
            closed = client.read_u8() => assert!(closed.is_err()),
        }
    }
}
