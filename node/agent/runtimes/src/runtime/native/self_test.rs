//! Tests a host with a real container. It has no image and runs this program, so nothing is downloaded.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_network::spare_subnet;
use sandkeeper_agent_settings::{AgentConfig, OciConfig};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::PAUSE;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use super::NativeRuntime;
use crate::runtime::Lifecycle as _;

/// What has failed in a test.
#[derive(Debug, Deserialize, Serialize)]
pub enum Failure {
    /// The container has not started, or has no link to its agent.
    Container(String),
    /// It cannot download the caller's URL.
    Download(String),
}

impl<E: std::error::Error> From<E> for Failure {
    fn from(error: E) -> Self {
        Self::Container(with_causes(&error))
    }
}

/// Starts a container as this agent would, lets it call the bridge and then `url`, and removes it.
///
/// `agent.data_dir` must be a new directory. The test uses its own ID and subnet, so the real agent may be running.
pub fn run(
    mut agent: AgentConfig,
    mut oci: OciConfig,
    url: Option<String>,
    limit: Duration,
) -> BoxFuture<'static, Result<(), Failure>> {
    Box::pin(async move {
        let id = uuid::Uuid::new_v4().to_string();
        let reserved = agent.network.subnet;
        agent.agent_id.clone_from(&id);
        agent.network.subnet = blocking(move || spare_subnet(reserved)).await?;
        agent.network.open_firewall = false;
        oci.allow_save_memory = false;
        let (exits, _exited) = mpsc::channel(1);
        let runtime = NativeRuntime::with_containers(&agent, oci, exits).await?;
        let tested = Box::pin(test(&runtime, &id, url, limit)).await;
        let removed = Box::pin(runtime.remove(&id, Duration::ZERO)).await;
        runtime.release().await;
        tested.and(removed.map_err(Failure::from))
    })
}

async fn test(
    runtime: &NativeRuntime,
    id: &str,
    url: Option<String>,
    limit: Duration,
) -> Result<(), Failure> {
    let deadline = Instant::now() + limit;
    let networks = &runtime.shims.guards.networks;
    let mut spec = Arc::new(SandboxSpec {
        sandbox_id: id.to_owned(),
        generation: 1,
        name: "self-test".to_owned(),
        image: "scratch".to_owned(),
        build: true,
        command: vec![PAUSE.to_owned()],
        network: NetworkMode::Bridge,
        ..SandboxSpec::default()
    });
    networks.add_authorities(&mut spec);
    let order = Order {
        spec: Arc::clone(&spec),
        // Its shim stops it even if this process is killed.
        expires_at: Some(BootTime::now().after(limit.saturating_mul(2))),
        expire_time: None,
        lease: None,
        heard: None,
        idle_timeout: None,
    };
    runtime.announce(&spec);
    tokio::time::timeout(limit, runtime.create(order)).await??;

    let download = |url: String| {
        let containers = runtime.containers.clone();
        let spec = Arc::clone(&spec);
        blocking(move || containers.ok_or(io::ErrorKind::Unsupported)?.try_download(&spec, &url, deadline))
    };
    let listener = networks.listen_on_bridge().await?;
    let local = format!("http://{}/", listener.local_addr()?);
    let _server = AbortOnDropHandle::new(tokio::spawn(respond(listener)));
    download(local).await?;
    let Some(url) = url else { return Ok(()) };
    download(url).await.map_err(|error| Failure::Download(error.to_string()))
}

/// Responds to one HTTP request.
async fn respond(listener: std::net::TcpListener) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let (mut stream, _) = TcpListener::from_std(listener)?.accept().await?;
    let mut head = BufReader::new(&mut stream).lines();
    while head.next_line().await?.is_some_and(|line| !line.is_empty()) {}
    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await
}
