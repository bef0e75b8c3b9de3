//! A mock control node. It hands every session to the test, which acts as the leader.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::time::Duration;

use futures::{Stream, TryFutureExt as _};
use sandkeeper_agent::{AgentConfig, AgentError, Capacity, ProcessConfig, RuntimeConfig, SimulatedConfig};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::agent_message::Body as Up;
use sandkeeper_proto::v1::agent_service_server::{AgentService, AgentServiceServer};
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::v1::server_message::Body as Down;
use test_ports::Ports;
use test_wait::eventually;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// No test waits longer for anything.
pub const TIMEOUT: Duration = Duration::from_secs(20);
pub const CLUSTER: &str = "blue";

/// Awaits `future` with the test timeout.
pub async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(TIMEOUT, future).await.unwrap_or_else(|_| panic!("not within {TIMEOUT:?}: {what}"))
}

/// A control node that does nothing by itself.
pub struct Node {
    pub name: String,
    pub address: SocketAddr,
    /// Reserved, so that it can restart at its address. `None` if it listens on all addresses.
    ports: Option<Ports>,
    sessions: mpsc::Receiver<Session>,
    tunnels: mpsc::Receiver<Tunnel>,
    /// A dedicated runtime, whose shutdown closes all of its connections.
    runtime: Option<Runtime>,
}

/// The node's end of a session.
pub struct Session {
    pub hello: v1::Hello,
    pub from: SocketAddr,
    up: Streaming<v1::AgentMessage>,
    down: mpsc::Sender<Result<v1::ServerMessage, Status>>,
    sequence: u64,
    term: u64,
}

struct Service {
    sessions: mpsc::Sender<Session>,
    tunnels: mpsc::Sender<Tunnel>,
}

/// The node's end of a tunnel. The agent is told that the caller has gone when `down` is dropped.
pub struct Tunnel {
    pub from: SocketAddr,
    up: Streaming<v1::TunnelUp>,
    down: mpsc::Sender<Result<v1::TunnelDown, Status>>,
}

impl Tunnel {
    /// The next message; `None` at the end.
    pub async fn next(&mut self) -> Option<v1::TunnelUp> {
        soon("the tunnel says more", self.up.message()).await.unwrap()
    }

    /// The next output. `None` at the end.
    pub async fn output(&mut self) -> Option<Output> {
        let message = self.next().await?;
        assert!(message.output.is_some(), "{message:?}");
        message.output.unwrap().output
    }

    pub async fn say(&self, input: Input) {
        let input = Some(v1::ExecInput { input: Some(input) });
        soon("the tunnel takes a message", self.down.send(Ok(v1::TunnelDown { input, frame: None })))
            .await
            .unwrap();
    }
}

type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl AgentService for Service {
    type ConnectStream = BoxStream<v1::ServerMessage>;
    type TunnelStream = BoxStream<v1::TunnelDown>;

    async fn connect(
        &self,
        request: Request<Streaming<v1::AgentMessage>>,
    ) -> Result<Response<Self::ConnectStream>, Status> {
        let from = request.remote_addr().unwrap();
        let mut up = request.into_inner();
        let Some(v1::AgentMessage { body: Some(Up::Hello(hello)) }) = up.message().await? else {
            return Err(Status::invalid_argument("the first message is not a hello"));
        };
        let (down, responses) = mpsc::channel(1_024);
        let session = Session { hello, from, up, down, sequence: 0, term: 0 };
        self.sessions.send(session).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }

    async fn tunnel(
        &self,
        request: Request<Streaming<v1::TunnelUp>>,
    ) -> Result<Response<Self::TunnelStream>, Status> {
        let from = request.remote_addr().unwrap();
        let (down, responses) = mpsc::channel(4);
        let sent = self.tunnels.send(Tunnel { from, up: request.into_inner(), down }).await;
        sent.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }
}

impl Node {
    pub async fn start(name: &str) -> Self {
        Self::come_back(name, Ports::take(1)).await
    }

    /// Starts under the address of a node that was killed.
    pub async fn come_back(name: &str, ports: Ports) -> Self {
        let mut node = Self::listen(name, ports.socket(0)).await;
        node.ports = Some(ports);
        node
    }

    pub async fn listen(name: &str, on: SocketAddr) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let listener = runtime.spawn(async move { TcpListener::bind(on).await.unwrap() }).await.unwrap();
        let address = listener.local_addr().unwrap();
        let (session_sender, sessions) = mpsc::channel(1_024);
        let (tunnel_sender, tunnels) = mpsc::channel(16);
        let service = Service { sessions: session_sender, tunnels: tunnel_sender };
        let serve = tonic::transport::Server::builder()
            .add_service(AgentServiceServer::new(service))
            .serve_with_incoming(TcpListenerStream::new(listener));
        runtime.spawn(serve);
        Self { name: name.to_owned(), address, ports: None, sessions, tunnels, runtime: Some(runtime) }
    }

    /// The next session, not welcomed yet.
    pub async fn session(&mut self) -> Session {
        soon("an agent dials", self.sessions.recv()).await.unwrap()
    }

    /// The next session, welcomed.
    pub async fn welcome(&mut self) -> Session {
        let mut session = self.session().await;
        session.welcome(CLUSTER, &self.name).await;
        session
    }

    pub fn has_waiting_session(&mut self) -> bool {
        self.sessions.try_recv().is_ok()
    }

    /// The next tunnel, which sends its id first.
    pub async fn tunnel(&mut self, id: &str) -> Tunnel {
        let mut tunnel = soon("the agent opens a tunnel", self.tunnels.recv()).await.unwrap();
        assert_eq!(tunnel.next().await.unwrap().tunnel_id, id);
        tunnel
    }

    /// Simulates a kill. On return, its listener and all of its connections are closed.
    pub async fn kill(mut self) -> Ports {
        let runtime = self.runtime.take().unwrap();
        tokio::task::spawn_blocking(move || runtime.shutdown_timeout(TIMEOUT)).await.unwrap();
        // A child that another test has forked holds a copy of the listener until it calls exec.
        let ports = self.ports.take().unwrap();
        eventually("the listener is closed", async || ports.are_free()).await;
        ports
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

impl Session {
    pub async fn say(&mut self, term: u64, sequence: u64, body: Down) {
        let incarnation = self.hello.incarnation.clone();
        let message = v1::ServerMessage { term, sequence, incarnation, body: Some(body) };
        soon("the session takes a message", self.down.send(Ok(message))).await.unwrap();
    }

    pub async fn welcome(&mut self, cluster_id: &str, node: &str) {
        let welcome = v1::Welcome {
            cluster_id: cluster_id.to_owned(),
            node: node.to_owned(),
            connection_id: format!("{}-test", self.hello.agent_id),
            ..v1::Welcome::default()
        };
        self.say(0, 0, Down::Welcome(welcome)).await;
    }

    /// Acts as the leader of `term` from now on.
    pub fn lead(&mut self, term: u64) {
        self.term = term;
    }

    /// Sends a command, and returns its sequence number.
    pub async fn command(&mut self, body: Down) -> u64 {
        self.sequence += 1;
        let (term, sequence) = (self.term, self.sequence);
        self.say(term, sequence, body).await;
        sequence
    }

    pub async fn create(&mut self, id: &str, command: &[&str]) -> u64 {
        self.command(Down::Create(create(id, command))).await
    }

    pub async fn open_tunnel(&mut self, tunnel_id: &str, sandbox_id: &str, kind: Kind) {
        let (tunnel_id, sandbox_id) = (tunnel_id.to_owned(), sandbox_id.to_owned());
        let open = v1::OpenTunnel { tunnel_id, sandbox_id, kind: Some(kind), ..Default::default() };
        self.say(0, 0, Down::OpenTunnel(open)).await;
    }

    pub async fn terminate(&mut self, id: &str) -> u64 {
        let terminate =
            v1::TerminateCommand { sandbox_id: id.to_owned(), generation: 1, ..Default::default() };
        self.command(Down::Terminate(terminate)).await
    }

    /// The agent's next message, skipping heartbeats.
    pub async fn hear(&mut self) -> Up {
        loop {
            let message = soon("the agent says something", self.up.message()).await.unwrap();
            match message.expect("the session goes on").body.unwrap() {
                Up::Heartbeat(_) => {}
                body => return body,
            }
        }
    }

    pub async fn heartbeat(&mut self) -> v1::Heartbeat {
        loop {
            let message = soon("a heartbeat", self.up.message()).await.unwrap();
            if let Some(Up::Heartbeat(heartbeat)) = message.expect("the session goes on").body {
                return heartbeat;
            }
        }
    }

    /// Waits for `count` heartbeats.
    pub async fn heartbeats(&mut self, count: usize) {
        for _ in 0..count {
            self.heartbeat().await;
        }
    }

    /// The report that says that the sandbox is in this state. Others are skipped.
    pub async fn report(
        &mut self,
        id: &str,
        state: v1::SandboxState,
    ) -> (v1::SandboxReports, v1::SandboxReport) {
        loop {
            if let Up::Reports(reports) = self.hear().await
                && let Some(found) = reports.reports.iter().find(|r| r.sandbox_id == id && r.state() == state)
            {
                let found = found.clone();
                return (reports, found);
            }
        }
    }

    pub async fn refusal(&mut self) -> v1::Refusal {
        loop {
            if let Up::Refusal(refusal) = self.hear().await {
                return refusal;
            }
        }
    }

    /// Requests the inventory, and joins its parts.
    pub async fn inventory(&mut self) -> v1::Inventory {
        let sequence = self.command(Down::InventoryRequest(v1::InventoryRequest {})).await;
        let mut whole = v1::Inventory::default();
        loop {
            if let Up::Inventory(part) = self.hear().await {
                assert!(part.processed_sequence >= sequence);
                whole.sandboxes.extend(part.sandboxes);
                (whole.term, whole.processed_sequence) = (part.term, part.processed_sequence);
                if part.last {
                    return whole;
                }
            }
        }
    }

    /// Waits until the agent ends the session or the connection closes.
    pub async fn ended(&mut self) {
        soon("the session ends", async { while let Ok(Some(_)) = self.up.message().await {} }).await;
    }
}

pub fn create(id: &str, command: &[&str]) -> v1::CreateCommand {
    v1::CreateCommand {
        sandbox_id: id.to_owned(),
        generation: 1,
        namespace: "default".to_owned(),
        name: "web".to_owned(),
        command: command.iter().map(|&word| word.to_owned()).collect(),
        ..v1::CreateCommand::default()
    }
}

/// An agent that runs in this process.
pub struct Agent {
    token: CancellationToken,
    task: JoinHandle<Result<(), AgentError>>,
}

impl Agent {
    #[expect(clippy::print_stderr, reason = "libtest shows it if the test fails")]
    pub fn start(config: AgentConfig) -> Self {
        let token = CancellationToken::new();
        let running = sandkeeper_agent::run(config, token.clone());
        // Otherwise a test would only time out.
        let task = tokio::spawn(running.inspect_err(|error| eprintln!("the agent has failed: {error}")));
        Self { token, task }
    }

    /// Stops the agent, and waits for it.
    pub async fn stop(self) {
        self.token.cancel();
        self.result().await.unwrap();
    }

    /// Waits until the agent exits by itself.
    pub async fn result(self) -> Result<(), AgentError> {
        soon("the agent ends", self.task).await.unwrap()
    }
}

fn config(data_dir: &Path, servers: &[SocketAddr], runtime: RuntimeConfig) -> AgentConfig {
    let servers = servers.iter().map(ToString::to_string).collect();
    AgentConfig {
        runtime,
        capacity: Capacity { slots: 2, cpu_millis: 1_000, memory_bytes: 1 << 30 },
        heartbeat_interval: Duration::from_millis(50),
        ..AgentConfig::new("worker".to_owned(), data_dir.to_owned(), servers)
    }
}

pub fn simulated(data_dir: &Path, servers: &[SocketAddr]) -> AgentConfig {
    config(data_dir, servers, RuntimeConfig::Simulated(SimulatedConfig::default()))
}

pub fn process(data_dir: &Path, servers: &[SocketAddr]) -> AgentConfig {
    let shim_program = Some(shim());
    config(
        data_dir,
        servers,
        RuntimeConfig::Process(ProcessConfig { shim_program, ..ProcessConfig::default() }),
    )
}

/// The shim that cargo built beside these tests.
fn shim() -> PathBuf {
    test_examples::program("agent-shim")
}
