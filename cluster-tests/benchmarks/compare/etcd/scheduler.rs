//! An optimized design on etcd: one elected scheduler keeps all capacity in memory and uses etcd only for
//! writes. Each transaction checks that the scheduler is still elected, so it needs no reads, and only names
//! can conflict.
//!
//! It serves `CreateSandbox` like a control node, so the same clients drive both. Election, failover and
//! the release of slots are not implemented, which favours etcd.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll};

use etcd_client::{Compare, CompareOp, KvClient, Txn, TxnOp};
use parking_lot::Mutex;
use sandkeeper_client::v1;
use sandkeeper_load::connections;
use sandkeeper_transport::tls::{Acceptor, Credentials};
use test_ports::Ports;
use tokio::net::TcpListener;
use tokio::sync::{Mutex as AsyncMutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::{Grpc, NamedService, UnaryService};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use super::Etcd;
use super::agents::sandbox;
use crate::compare::ours::AGENTS;
use crate::compare::system::System;

/// The maximum number of creates in a transaction. etcd allows 128 operations.
pub const BATCH: usize = 60;
/// Transactions in flight without batching: one per client.
const SINGLE: usize = 256;
/// Transactions in flight with batching. The next batch accumulates while these are written.
const FILLED: usize = 4;
/// The capacity of the queue of creates.
const QUEUE: usize = 4_096;
/// The election key.
const LEADER: &str = "scheduler/leader";

/// A running scheduler. Dropping it stops its tasks.
pub struct Scheduler {
    ports: Ports,
    _tasks: JoinSet<()>,
}

struct Waiting {
    name: String,
    answer: oneshot::Sender<Result<String, Status>>,
}

/// The state shared by the writer tasks.
struct Shared {
    queue: AsyncMutex<mpsc::Receiver<Waiting>>,
    /// Allocated slots per agent.
    taken: Mutex<Vec<u64>>,
    /// The revision at which this scheduler was elected.
    elected: i64,
}

/// Starts a scheduler that puts up to `batch` creates into a transaction.
pub async fn start(etcd: &Etcd, batch: usize) -> anyhow::Result<Scheduler> {
    let leader = etcd.leader().await?;
    let mut clients: Vec<KvClient> = Vec::new();
    for _ in 0..connections(SINGLE as u16, 1) {
        clients.push(etcd.connect(leader).await?.kv_client());
    }
    clients[0].delete(LEADER, None).await?;
    let elected = clients[0]
        .put(LEADER, "this one", None)
        .await?
        .header()
        .map_or(0, etcd_client::ResponseHeader::revision);
    let (creates, queue) = mpsc::channel(QUEUE);
    let taken = Mutex::new(vec![0; AGENTS as usize]);
    let shared = Arc::new(Shared { queue: AsyncMutex::new(queue), taken, elected });
    let mut tasks = JoinSet::new();
    for number in 0..if batch == 1 { SINGLE } else { FILLED } {
        tasks.spawn(write(Arc::clone(&shared), clients[number % clients.len()].clone(), batch));
    }
    let ports = Ports::take(1);
    let incoming = TcpIncoming::from(TcpListener::bind(ports.socket(0)).await?).with_nodelay(Some(true));
    let incoming = Acceptor::new(Some(Credentials::load(&etcd.certificates.scheduler)?)).accept(incoming);
    let api = Api { creates, made: Arc::default() };
    // The server runs until the scheduler is dropped, so its result is ignored.
    tasks.spawn(async move { drop(Server::builder().add_service(api).serve_with_incoming(incoming).await) });
    Ok(Scheduler { ports, _tasks: tasks })
}

impl Scheduler {
    /// `host:port`.
    pub fn address(&self) -> String {
        self.ports.socket(0).to_string()
    }
}

/// Writes queued creates, up to `batch` per transaction.
async fn write(shared: Arc<Shared>, mut client: KvClient, batch: usize) {
    let mut waiting = Vec::with_capacity(batch);
    while shared.queue.lock().await.recv_many(&mut waiting, batch).await > 0 {
        let agents: Vec<_> = waiting.iter().map(|_| shared.place()).collect();
        let elected = Compare::create_revision(LEADER, CompareOp::Equal, shared.elected);
        let free = |one: &Waiting| Compare::version(path(&one.name), CompareOp::Equal, 0);
        let put =
            |(one, agent): (&Waiting, &String)| TxnOp::put(path(&one.name), sandbox(&one.name, agent), None);
        let compares: Vec<_> = std::iter::once(elected).chain(waiting.iter().map(free)).collect();
        let puts: Vec<_> = waiting.iter().zip(&agents).map(put).collect();
        let written = client.txn(Txn::new().when(compares).and_then(puts)).await;
        let result = match written {
            Ok(answer) if answer.succeeded() => Ok(()),
            // Names never conflict in this benchmark. A real scheduler would retry the creates one by one.
            Ok(_) => Err(Status::aborted("a name is taken, or another scheduler was elected")),
            Err(error) => Err(Status::unavailable(error.to_string())),
        };
        for (one, agent) in waiting.drain(..).zip(agents) {
            // The client may have stopped waiting.
            let _ = one.answer.send(result.clone().map(|()| agent));
        }
    }
}

fn path(name: &str) -> String {
    format!("sandboxes/{name}")
}

impl Shared {
    /// Allocates a slot on the least loaded agent.
    fn place(&self) -> String {
        let mut taken = self.taken.lock();
        let least = taken.iter_mut().enumerate().min_by_key(|(_, taken)| **taken);
        let (number, taken) = least.expect("there are agents");
        *taken += 1;
        format!("agent-{number}")
    }
}

type Codec = ProstCodec<v1::CreateSandboxResponse, v1::CreateSandboxRequest>;

/// Serves `CreateSandbox`, the only RPC that the clients call.
#[derive(Clone)]
struct Api {
    creates: mpsc::Sender<Waiting>,
    made: Arc<AtomicU64>,
}

impl NamedService for Api {
    const NAME: &'static str = "sandkeeper.v1.SandboxService";
}

impl Service<http::Request<Body>> for Api {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Self::Response, !>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let api = self.clone();
        Box::pin(async move { Ok(Grpc::new(Codec::default()).unary(api, request).await) })
    }
}

impl UnaryService<v1::CreateSandboxRequest> for Api {
    type Response = v1::CreateSandboxResponse;
    type Future = BoxFuture<Response<Self::Response>, Status>;

    fn call(&mut self, request: Request<v1::CreateSandboxRequest>) -> Self::Future {
        let Self { creates, made } = self.clone();
        Box::pin(async move {
            let (answer, written) = oneshot::channel();
            let create = request.into_inner();
            let waiting = Waiting { name: create.name.clone(), answer };
            creates.send(waiting).await.map_err(|_| Status::unavailable("the scheduler has stopped"))?;
            let agent_id = written.await.map_err(|_| Status::unavailable("the scheduler has stopped"))??;
            let revision = made.fetch_add(1, Ordering::Relaxed) + 1;
            let sandbox = v1::Sandbox {
                sandbox_id: create.request_id,
                name: create.name,
                command: create.command,
                labels: create.labels,
                agent_id,
                generation: 1,
                ..v1::Sandbox::default()
            };
            Ok(Response::new(v1::CreateSandboxResponse {
                header: None,
                sandbox: Some(sandbox),
                revision,
                duplicate: false,
            }))
        })
    }
}
