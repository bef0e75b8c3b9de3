//! The server of the API port: all services, their limits, health and reflection.

pub(super) mod health;
mod real_time;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::Either;
use health::{public_descriptors, report_health, set_all};
use real_time::RealTimeLayer;
use sandkeeper_control_consensus::security::Port;
use sandkeeper_control_ingress::bounds::{Bounds, Incoming, Ingress, Reserve, share_of_files};
use sandkeeper_control_ingress::pacing::Paced;
use sandkeeper_control_leader::traces;
use sandkeeper_proto::MAX_MESSAGE_BYTES;
use sandkeeper_proto::encoded::event_service_server::EventServiceServer;
use sandkeeper_proto::multiplex::MAX_REQUEST_BYTES;
use sandkeeper_proto::v1::access_service_server::AccessServiceServer;
use sandkeeper_proto::v1::activity_service_server::ActivityServiceServer;
use sandkeeper_proto::v1::agent_service_server::{AgentService, AgentServiceServer};
use sandkeeper_proto::v1::blob_service_server::BlobServiceServer;
use sandkeeper_proto::v1::build_service_server::BuildServiceServer;
use sandkeeper_proto::v1::certificate_service_server::CertificateServiceServer;
use sandkeeper_proto::v1::cluster_service_server::ClusterServiceServer;
use sandkeeper_proto::v1::egress_service_server::EgressServiceServer;
use sandkeeper_proto::v1::file_service_server::FileServiceServer;
use sandkeeper_proto::v1::fleet_service_server::FleetServiceServer;
use sandkeeper_proto::v1::image_index_service_server::ImageIndexServiceServer;
use sandkeeper_proto::v1::image_service_server::ImageServiceServer;
use sandkeeper_proto::v1::issuer_service_server::IssuerServiceServer;
use sandkeeper_proto::v1::job_service_server::JobServiceServer;
use sandkeeper_proto::v1::login_service_server::LoginServiceServer;
use sandkeeper_proto::v1::multiplex_service_server::MultiplexServiceServer;
use sandkeeper_proto::v1::namespace_service_server::NamespaceServiceServer;
use sandkeeper_proto::v1::owner_service_server::OwnerServiceServer;
use sandkeeper_proto::v1::process_service_server::ProcessServiceServer;
use sandkeeper_proto::v1::sandbox_service_server::SandboxServiceServer;
use sandkeeper_proto::v1::secret_service_server::SecretServiceServer;
use sandkeeper_proto::v1::ssh_key_service_server::SshKeyServiceServer;
use sandkeeper_proto::v1::store_relay_service_server::StoreRelayServiceServer;
use sandkeeper_proto::v1::task_service_server::TaskServiceServer;
use sandkeeper_proto::v1::template_service_server::TemplateServiceServer;
use sandkeeper_proto::v1::volume_service_server::VolumeServiceServer;
use sandkeeper_telemetry::trace::grpc::ServerLayer;
use sandkeeper_transport::{Http2Limits, Keepalive, Listener, bulk, grpc_server};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_reflection::server::Builder;
use tower::ServiceBuilder;
use tower::util::{MapRequestLayer, MapResponseLayer};

use super::multiplex::{Multiplex, Services};
use super::{Api, oversized, status};
use crate::access::AccessLayer;
use crate::limits::Limits;

/// The most concurrent streams of one connection.
pub const MAX_STREAMS: u32 = 1_024;
/// The flow-control window of one stream, in bytes. HTTP/2 leaves up to a third of it unused, and the rest matches the
/// window of OpenSSH.
const STREAM_WINDOW: u32 = 3 * 1024 * 1024;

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

/// The most connections that have not made an authorized call yet.
const UNTRUSTED_CONNECTIONS: usize = 4_096;

/// Serves clients and agents at `listener` until `stop`, and then briefly drains the calls in progress.
///
/// # Errors
/// If accepting connections fails permanently, or the descriptors of this build are invalid.
pub async fn serve<A: AgentService>(
    listener: TcpListener,
    api: Api,
    agents: A,
    stop: CancellationToken,
) -> io::Result<()> {
    serve_with_runtime(Listener::Tcp(listener), api, agents, Handle::current(), stop).await
}

/// Like [`serve`], and runs multiplexed writes on `writes_runtime`.
///
/// # Errors
/// As [`serve`].
pub async fn serve_with_runtime<A: AgentService>(
    listener: Listener,
    api: Api,
    agents: A,
    writes_runtime: Handle,
    stop: CancellationToken,
) -> io::Result<()> {
    let (reporter, health) = tonic_health::server::health_reporter();
    set_all(&reporter, ServingStatus::NotServing).await;
    let tasks = api.inner.tasks.clone();
    let fatal = api.parts().raft.local().fatal.clone();
    tasks.spawn(fatal.essential("the health report", report_health(api.clone(), reporter, stop.clone())));
    tasks.spawn(fatal.essential("the API's cleanup", api.clone().sweep()));
    tasks.spawn(fatal.essential("the record of token uses", api.clone().record_uses()));
    tasks.spawn(fatal.essential("the job runner", api.clone().run_jobs()));
    tasks.spawn(fatal.essential("the copies of layers", api.clone().copy_layers()));
    tasks.spawn(fatal.essential("the indexing of images", api.clone().assign_indexing()));
    let reflection = || {
        Builder::configure()
            .register_file_descriptor_set(public_descriptors())
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_types::pb::FILE_DESCRIPTOR_SET)
    };
    let parts = api.parts();
    let acceptor = parts.raft.security().acceptor(Port::Api);
    let bounds = Bounds {
        timeout: parts.upload_timeout,
        max_message_bytes: MAX_MESSAGE_BYTES,
        stream_window: STREAM_WINDOW as usize,
        untrusted_connections: share_of_files(4, UNTRUSTED_CONNECTIONS),
    };
    let ingress = Ingress::new(bounds, parts.metrics.ingress.clone());
    let pacer = parts.pacer.clone();
    let connections = match listener {
        Listener::Simulated(connections) => Either::Left(connections.map_ok(ingress.grpc_sockets())),
        Listener::Tcp(listener) => {
            let Incoming { admitted, excess } = Reserve::API.incoming_and_excess(listener);
            Either::Right(futures::stream::select(
                acceptor.clone().accept(admitted).map_ok(ingress.grpc_sockets()),
                acceptor.accept(excess).map_ok(ingress.excess_sockets()),
            ))
        }
    };
    let connections = connections.map_ok(move |socket| Paced::new(socket, pacer.clone()));
    // Plain calls and multiplexed writes pass the same layers, and share their counts.
    let layers = ServiceBuilder::new()
        .layer(AccessLayer::new(api.inner.gate.clone(), status::denied))
        .layer(ServerLayer::new(traces::is_traced))
        .layer(Limits::new(parts.user_limits.clone(), Arc::clone(&parts.metrics)))
        .layer(RealTimeLayer(parts.raft.replica().clone()));
    let routes = Routes::default()
        .add_service(AccessServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(SandboxServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(ProcessServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(ActivityServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(TaskServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(FileServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(EventServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(CertificateServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(FleetServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(TemplateServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(SshKeyServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(NamespaceServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(LoginServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(IssuerServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(OwnerServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(SecretServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(EgressServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(JobServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(BuildServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(ImageServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(ImageIndexServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(BlobServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(StoreRelayServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(VolumeServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(ClusterServiceServer::new(api.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES));
    let multiplex =
        Multiplex::new(api, Services::new(layers.service(routes.clone().prepare())), writes_runtime);
    let server = grpc_server(LIMITS, KEEPALIVE)
        .max_frame_size(bulk::MAX_FRAME_BYTES)
        .layer(MapResponseLayer::new(bulk::complete_response))
        .layer(MapRequestLayer::new(move |request| ingress.request(request)))
        .layer(MapResponseLayer::new(oversized::translate_response))
        .layer(layers)
        .add_routes(routes)
        .add_service(MultiplexServiceServer::new(multiplex).max_decoding_message_size(MAX_REQUEST_BYTES))
        .add_service(AgentServiceServer::new(agents).max_decoding_message_size(MAX_MESSAGE_BYTES))
        .add_service(health)
        .add_service(reflection().build_v1().map_err(io::Error::other)?)
        .add_service(reflection().build_v1alpha().map_err(io::Error::other)?)
        .serve_with_incoming_shutdown(connections, stop.clone().cancelled_owned());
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
