//! A node on free ports, and clients for it.

use std::time::Duration;

use sandkeeper_control_settings::{self as config, Config};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::access_service_client::AccessServiceClient;
use sandkeeper_proto::v1::agent_service_client::AgentServiceClient;
use sandkeeper_proto::v1::cluster_service_client::ClusterServiceClient;
use sandkeeper_proto::v1::event_service_client::EventServiceClient;
use sandkeeper_proto::v1::fleet_service_client::FleetServiceClient;
use sandkeeper_proto::v1::sandbox_service_client::SandboxServiceClient;
use sandkeeper_proto::v1::volume_service_client::VolumeServiceClient;
use tempfile::TempDir;
use test_ports::Ports;
use test_wait::{LONG, eventually};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use super::agent;
use crate::server;

pub(super) struct Rig {
    channel: Channel,
    config: Config,
    cancel: CancellationToken,
    node: JoinHandle<Result<(), server::ServerError>>,
    resources: (TempDir, Ports),
}

impl Rig {
    /// Starts a single-node cluster, and waits until its API responds.
    pub(super) async fn start() -> Self {
        Self::start_with(config::DEFAULT_SERVER_REQUEST_RETENTION).await
    }

    /// Like `start`, with this retention for server-generated request ids.
    pub(super) async fn start_with(server_request_retention: Duration) -> Self {
        Self::start_configured(|config| config.server_request_retention = server_request_retention).await
    }

    /// Like `start`, with other settings.
    pub(super) async fn start_configured(change: impl FnOnce(&mut Config)) -> Self {
        let data = TempDir::new().unwrap();
        let ports = Ports::take(3);
        let (api, peer, http) = (ports.socket(0), ports.socket(1), ports.socket(2));
        let mut config = Config {
            listen_api: api,
            listen_peer: peer,
            listen_http: http,
            advertise_api: api.to_string(),
            advertise_peer: peer.to_string(),
            bootstrap_expect: Some(1),
            // The fake agent rarely sends messages.
            lost_after: Duration::from_mins(10),
            ..Config::local("n1", data.path(), 1)
        };
        change(&mut config);
        Self::launch(config, (data, ports)).await
    }

    /// Stops the node, and starts it again with other settings.
    pub(super) async fn restart(mut self, change: impl FnOnce(&mut Config)) -> Self {
        self.cancel.cancel();
        self.node.await.unwrap().unwrap();
        // The API's runtimes end in the background, and the child of another test holds our descriptors until its exec.
        let Config { listen_api, listen_peer, listen_http, data_dir, .. } = &self.config;
        let is_released = || {
            [listen_api, listen_peer, listen_http]
                .iter()
                .all(|address| std::net::TcpListener::bind(address).is_ok())
                && std::fs::File::open(data_dir.join("LOCK")).unwrap().try_lock().is_ok()
        };
        eventually("the node releases its ports and its directory", async || is_released()).await;
        change(&mut self.config);
        Self::launch(self.config, self.resources).await
    }

    async fn launch(config: Config, resources: (TempDir, Ports)) -> Self {
        let (api, cancel) = (config.listen_api, CancellationToken::new());
        let node = tokio::spawn(server::run(config.clone(), cancel.clone()));
        let channel = Endpoint::from_shared(format!("http://{api}")).unwrap().connect_lazy();
        let mut rig = Self { channel, config, cancel, node, resources };
        // The node binds its listener first. Until then, connections are refused.
        eventually("the node listens", async || {
            TcpStream::connect(api).await.is_ok() || rig.node.is_finished()
        })
        .await;
        assert!(!rig.node.is_finished(), "the node has ended: {:?}", (&mut rig.node).await);
        timeout(LONG, rig.until_serving("")).await.unwrap();
        rig
    }

    /// Connects and registers the agent a1.
    pub(super) async fn agent(&self, slots: u64) -> JoinHandle<()> {
        let agent = tokio::spawn(agent::run(self.agents(), slots));
        self.until_event(v1::EventType::AgentRegistered).await;
        agent
    }

    /// Waits until the history has an event of this type.
    pub(super) async fn until_event(&self, kind: v1::EventType) {
        let filter = v1::EventFilter { types: vec![kind.into()], ..Default::default() };
        let watch = v1::WatchEventsRequest { from_revision: 1, filter: Some(filter), ..Default::default() };
        let mut watch = self.events().watch_events(watch).await.unwrap().into_inner();
        let seen = async { while watch.message().await.unwrap().unwrap().events.is_empty() {} };
        timeout(LONG, seen).await.unwrap();
    }

    pub(super) fn agents(&self) -> AgentServiceClient<Channel> {
        AgentServiceClient::new(self.channel.clone())
    }

    pub(super) fn access(&self) -> AccessServiceClient<Channel> {
        AccessServiceClient::new(self.channel.clone())
    }

    pub(super) fn volumes(&self) -> VolumeServiceClient<Channel> {
        VolumeServiceClient::new(self.channel.clone())
    }

    pub(super) fn sandboxes(&self) -> SandboxServiceClient<Channel> {
        SandboxServiceClient::new(self.channel.clone())
    }

    pub(super) fn events(&self) -> EventServiceClient<Channel> {
        EventServiceClient::new(self.channel.clone())
    }

    pub(super) fn fleet(&self) -> FleetServiceClient<Channel> {
        FleetServiceClient::new(self.channel.clone())
    }

    pub(super) fn cluster(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel.clone())
    }

    /// Waits until a service reports SERVING.
    pub(super) async fn until_serving(&self, service: &str) {
        let request = HealthCheckRequest { service: service.into() };
        let mut health = HealthClient::new(self.channel.clone()).watch(request).await.unwrap().into_inner();
        let serving =
            async { while health.message().await.unwrap().unwrap().status() != ServingStatus::Serving {} };
        timeout(LONG, serving).await.unwrap_or_else(|_| panic!("{service:?} does not serve"));
    }

    pub(super) async fn reflect(&self, request: MessageRequest) -> MessageResponse {
        let request = ServerReflectionRequest { host: String::new(), message_request: Some(request) };
        let requests = tokio_stream::once(request).chain(tokio_stream::empty());
        let mut client = ServerReflectionClient::new(self.channel.clone());
        let mut responses = client.server_reflection_info(requests).await.unwrap().into_inner();
        responses.message().await.unwrap().unwrap().message_response.unwrap()
    }

    pub(super) async fn reflected_services(&self) -> Vec<String> {
        let response = self.reflect(MessageRequest::ListServices(String::new())).await;
        let MessageResponse::ListServicesResponse(list) = response else { panic!("{response:?}") };
        list.service.into_iter().map(|service| service.name).collect()
    }

    /// Status and body of an HTTP page.
    pub(super) async fn http(&self, path: &str) -> (u16, String) {
        let mut stream = TcpStream::connect(self.config.listen_http).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nhost: n1\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        timeout(LONG, stream.read_to_string(&mut response)).await.unwrap().unwrap();
        let status = response.split(' ').nth(1).unwrap().parse().unwrap();
        (status, response)
    }

    /// Waits until the metrics have this line.
    pub(super) async fn until_metric(&self, line: &str) {
        let is_shown = async || {
            let (_, metrics) = timeout(LONG, self.http("/metrics")).await.unwrap();
            metrics.lines().any(|found| found == line)
        };
        eventually(&format!("the metrics have {line}"), is_shown).await;
    }

    /// Stops the node.
    pub(super) async fn stop(self) {
        self.cancel.cancel();
        self.node.await.unwrap().unwrap();
    }
}
