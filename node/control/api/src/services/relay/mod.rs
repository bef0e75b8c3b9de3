//! `StoreRelayService`: the volume store, for agents without its credentials.
//!
//! A call waits for memory, and then takes its rights from a linearizable read. A follower that lags therefore neither
//! refuses a new assignment nor honours one that has ended. A node keeps nothing that the next call depends on.

mod rights;

use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use sandkeeper_proto::v1::store_relay_service_server::StoreRelayService;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{AgentId, Rejection};
use sandkeeper_store::{CheckpointRef, Error, RelayServer, Rights, Store};
use sandkeeper_transport::shares::{Permit, Pool};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};
use uuid::Uuid;

use self::rights::AgentRights;
use super::Api;
use super::call::DEFAULT_DEADLINE;
use super::catalog::{MESSAGE_BYTES, store_unavailable, wait_for_permits};
use super::convert::invalid;
use super::status::{Problem, RpcResult, rejected, unavailable};
use crate::access::{Caller, speaks_for};

/// The buffers of one node, of which one agent gets 28. Each has 5 MiB.
const BUFFERS: usize = 64;
/// How long an agent may take to send or read one buffer.
const BUFFER_TIMEOUT: Duration = Duration::from_secs(100);

/// The relay server and the buffer pool that all relayed calls of a node share.
pub(super) struct Relay {
    server: RelayServer,
    buffers: Pool,
}

impl Default for Relay {
    fn default() -> Self {
        let buffers = Pool::new(BUFFERS, "relay buffers of this node", "add control nodes");
        Self { server: RelayServer::default(), buffers }
    }
}

/// The scope of a call whose caller speaks for its agent.
struct Scope {
    agent: AgentId,
    store_url: String,
    checkpoint: CheckpointRef,
}

impl Scope {
    fn new(caller: &Caller, wire: Option<v1::RelayScope>) -> Result<Self, Status> {
        let v1::RelayScope { agent_id, store_url, checkpoint, digest } = wire.unwrap_or_default();
        let agent: AgentId = agent_id
            .parse()
            .map_err(|_| rejected(invalid("scope.agent_id", "must be the id of an agent")))?;
        if matches!(caller, Caller::Agent(certificate) if !speaks_for(certificate, &agent)) {
            return Err(rejected(Rejection::PermissionDenied(format!(
                "{caller} is not valid for agent {agent}"
            ))));
        }
        Ok(Self { agent, store_url, checkpoint: CheckpointRef { name: checkpoint, digest } })
    }
}

/// The store, and what a call may do in it.
struct Access {
    store: Store,
    store_url: String,
    cluster: Uuid,
    rights: AgentRights,
}

impl Access {
    async fn require_marker(&self) -> Result<(), Status> {
        self.store.require_marker(self.cluster, &self.store_url).await.map_err(status)
    }

    /// Reports damage only if this node still reaches the cluster's store.
    async fn confirm<T>(&self, result: Result<T, Error>) -> Result<T, Status> {
        if result.as_ref().is_err_and(Error::is_damage) {
            self.require_marker().await?;
        }
        result.map_err(status)
    }
}

fn status(error: Error) -> Status {
    match error {
        Error::Denied(why) => rejected(Rejection::PermissionDenied(why)),
        Error::Invalid(why) => rejected(invalid("request", why)),
        Error::Missing { object } => {
            Problem::new(Reason::ObjectMissing, "it is missing").with("object", &object).status()
        }
        Error::Damaged { object, reason } => {
            Problem::new(Reason::ObjectDamaged, reason).with("object", &object).status()
        }
        Error::Unavailable { reason, .. } => store_unavailable(reason),
        other => store_unavailable(other),
    }
}

impl Api {
    async fn relay_buffers(&self, scope: &Scope, count: usize) -> Result<Permit, Status> {
        wait_for_permits(&self.inner.relay.buffers, scope.agent.as_str(), count).await.map_err(|_| {
            let why =
                "a control node relays too many transfers; add control nodes, or give agents direct access";
            Problem::new(Reason::TooManyTransfers, why).status()
        })
    }

    async fn relay_access(&self, Scope { agent, store_url, checkpoint }: Scope) -> Result<Access, Status> {
        let state = self.read(None, Instant::now() + DEFAULT_DEADLINE).await?.state;
        if state.agent(&agent).is_none() {
            return Err(rejected(Rejection::PermissionDenied(format!("agent {agent} is not registered"))));
        }
        if state.volume_store() != Some(store_url.as_str()) {
            return Err(store_unavailable("it is not the cluster's volume store"));
        }
        let store = self.blob_store(&state).await?;
        let cluster = state.cluster().map_or_default(|cluster| cluster.id);
        Ok(Access { store, store_url, cluster, rights: AgentRights::new(state, agent, checkpoint) })
    }
}

#[sandkeeper_macros::service]
impl StoreRelayService for Api {
    type ReadObjectStream = BoxStream<'static, Result<v1::ReadObjectResponse, Status>>;

    async fn check_store(
        &self,
        request: Request<v1::CheckStoreRequest>,
    ) -> RpcResult<v1::CheckStoreResponse> {
        let scope = Scope::new(&Caller::from_request(&request), request.into_inner().scope)?;
        // Busy transfers must not make an agent report that it cannot use the store.
        if scope.checkpoint.name.is_empty() {
            self.relay_access(scope).await?.require_marker().await?;
            return Ok(Response::new(v1::CheckStoreResponse::default()));
        }
        let _permit = self.relay_buffers(&scope, 1).await?;
        let access = self.relay_access(scope).await?;
        let Some(checkpoint) = &access.rights.checkpoint else {
            return Err(rejected(Rejection::FailedPrecondition("the checkpoint is not in use".to_owned())));
        };
        let damage = match self.inner.relay.server.check(&access.store, checkpoint).await {
            Ok(()) => String::new(),
            Err(error) if error.is_damage() => error.to_string(),
            Err(error) => return Err(status(error)),
        };
        access.require_marker().await?;
        Ok(Response::new(v1::CheckStoreResponse { readable: access.rights.readable().is_some(), damage }))
    }

    async fn stat_objects(
        &self,
        request: Request<v1::StatObjectsRequest>,
    ) -> RpcResult<v1::StatObjectsResponse> {
        let caller = Caller::from_request(&request);
        let wire = request.into_inner();
        let scope = Scope::new(&caller, wire.scope)?;
        let _permit = self.relay_buffers(&scope, 1).await?;
        let access = self.relay_access(scope).await?;
        let sizes = self.inner.relay.server.sizes(&access.store, &access.rights, &wire.names).await;
        let sizes = access.confirm(sizes).await?;
        if sizes.len() < wire.names.len() {
            access.require_marker().await?;
        }
        Ok(Response::new(v1::StatObjectsResponse { sizes }))
    }

    async fn read_object(
        &self,
        request: Request<v1::ReadObjectRequest>,
    ) -> RpcResult<Self::ReadObjectStream> {
        let caller = Caller::from_request(&request);
        let v1::ReadObjectRequest { scope, name, offset, length } = request.into_inner();
        let scope = Scope::new(&caller, scope)?;
        let buffers = RelayServer::buffers_for(length).map_err(status)?;
        let permit = self.relay_buffers(&scope, buffers).await?;
        let access = self.relay_access(scope).await?;
        let data = self.inner.relay.server.read(&access.store, &access.rights, &name, offset, length).await;
        let data = access.confirm(data).await?;
        // A response is not polled while its agent does not read, so a task enforces the deadline. The agent notices that
        // data is missing. Messages are copies, because a slice would keep the whole buffer.
        let (sender, messages) = mpsc::channel(2);
        self.inner.tasks.spawn(timeout(BUFFER_TIMEOUT * buffers as u32, async move {
            let _permit = permit;
            for chunk in data.chunks(MESSAGE_BYTES) {
                if sender.send(v1::ReadObjectResponse { data: chunk.to_vec().into() }).await.is_err() {
                    break;
                }
            }
        }));
        Ok(Response::new(ReceiverStream::new(messages).map(Ok).boxed()))
    }

    async fn create_object(
        &self,
        request: Request<Streaming<v1::CreateObjectRequest>>,
    ) -> RpcResult<v1::CreateObjectResponse> {
        let caller = Caller::from_request(&request);
        let mut inbound = request.into_inner();
        let v1::CreateObjectRequest { scope, name, size_bytes, data } =
            self.first_message(&mut inbound).await?.unwrap_or_default();
        let scope = Scope::new(&caller, scope)?;
        let buffers = RelayServer::buffers_for(size_bytes).map_err(status)?;
        let _permit = self.relay_buffers(&scope, buffers).await?;
        let store = scope.store_url.clone();
        let interrupted = move |error: Status| Error::Unavailable {
            store: store.clone(),
            reason: error.message().to_owned(),
        };
        let rest = inbound.map_ok(|message| message.data).map_err(interrupted);
        let server = &self.inner.relay.server;
        let chunks = stream::iter([Ok(data)]).chain(rest).boxed();
        let received = timeout(BUFFER_TIMEOUT * buffers as u32, server.receive(size_bytes, chunks));
        let received = self.unless_stopped(received).await?;
        let data = received.map_err(|_| unavailable("the object did not arrive in time"))?.map_err(status)?;
        // The rights are read last, so that a slow sender cannot outlast its upload.
        let access = self.relay_access(scope).await?;
        let created = server.create(&access.store, &access.rights, &name, data).await;
        access.confirm(created).await?;
        Ok(Response::new(v1::CreateObjectResponse {}))
    }
}
