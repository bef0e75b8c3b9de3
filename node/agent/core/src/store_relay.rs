//! Reaches the volume store through the control nodes.
//!
//! Transfers share one connection, which carries no session. A request that fails there tries each node once. The volume
//! manager retries for longer, and reports the error meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, stream};
use parking_lot::Mutex;
use sandkeeper_agent_images::cluster_client::ClusterClient;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::store_relay_service_client::StoreRelayServiceClient;
use sandkeeper_store::{Checked, Error, Relay, Scope};
use sandkeeper_transport::Keepalive;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::StatusExt as _;

/// A node that hangs is left before the check of the store reports it.
const KEEPALIVE: Keepalive = Keepalive { interval: Duration::from_secs(2), timeout: Duration::from_secs(4) };
/// The deadline of an attempt is this, plus the time that its data takes at [`MIN_BYTES_PER_SECOND`]. It exceeds the
/// node's deadline for the store.
const BASE_DEADLINE: Duration = Duration::from_secs(30);
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;
/// What each object adds to the deadline of a request for sizes.
const LOOKUP_TIME: Duration = Duration::from_millis(100);
/// The deadline for looking up all packs of a checkpoint.
const CHECK_DEADLINE: Duration = Duration::from_mins(10);
/// After this long the agent moves to the next node, so that a node that has restarted gets its share again.
const CONNECTION_LIFETIME: Duration = Duration::from_mins(5);
/// The bytes in one message of an upload.
const CHUNK_BYTES: usize = 63 << 10;
const TOO_OLD: &str = "a control node is too old to relay it; upgrade the control nodes, or start this agent with --store-access direct";

type Client = StoreRelayServiceClient<Channel>;

pub(crate) struct StoreRelay {
    agent_id: String,
    cluster: ClusterClient,
    current: Mutex<Current>,
}

/// The node that requests try first.
struct Current {
    /// Selects the node. It starts at random, and only grows.
    turn: usize,
    connection: Option<Connection>,
}

#[derive(Clone)]
struct Connection {
    turn: usize,
    client: Client,
    opened: Instant,
    /// Cancelled when the node turns out to be unreachable. A channel dials again for each request in its queue, one
    /// after the other, so they would otherwise wait for the sum of those timeouts.
    unreachable: CancellationToken,
}

impl StoreRelay {
    pub(crate) fn new(agent_id: String, cluster: ClusterClient) -> Self {
        let current = Mutex::new(Current { turn: rand::random::<u16>().into(), connection: None });
        Self { agent_id, cluster, current }
    }

    fn wire(&self, scope: &Scope) -> v1::RelayScope {
        let (checkpoint, digest) =
            scope.checkpoint.clone().map_or_default(|found| (found.name, found.digest));
        v1::RelayScope {
            agent_id: self.agent_id.clone(),
            store_url: scope.store_url.clone(),
            checkpoint,
            digest,
        }
    }

    /// The connection of the current turn. Concurrent requests that have failed in one turn advance it only once.
    fn connection(&self, failed: Option<usize>) -> Result<Connection, Status> {
        let mut current = self.current.lock();
        let is_old = current
            .connection
            .as_ref()
            .is_some_and(|connection| connection.opened.elapsed() > CONNECTION_LIFETIME);
        if is_old || failed == Some(current.turn) {
            *current = Current { turn: current.turn + 1, connection: None };
        }
        if let Some(connection) = &current.connection {
            return Ok(connection.clone());
        }
        let connection = Connection {
            turn: current.turn,
            client: Client::new(self.cluster.connect(current.turn, KEEPALIVE)?),
            opened: Instant::now(),
            unreachable: CancellationToken::new(),
        };
        Ok(current.connection.insert(connection).clone())
    }

    async fn call<'a, T>(
        &self,
        store_url: &str,
        deadline: Duration,
        attempt: impl Fn(Client) -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Error> {
        let unavailable =
            |reason: &str| Error::Unavailable { store: store_url.to_owned(), reason: reason.to_owned() };
        let mut failed = None;
        let mut reasons = BTreeSet::new();
        // With a single node, the second attempt replaces a broken connection.
        for _ in 0..self.cluster.node_count().max(2) {
            let Connection { turn, client, unreachable, .. } =
                self.connection(failed).map_err(|status| unavailable(status.message()))?;
            let status = match unreachable.run_until_cancelled(timeout(deadline, attempt(client))).await {
                Some(Ok(Ok(value))) => return Ok(value),
                Some(Ok(Err(status))) => status,
                Some(Err(_)) => Status::deadline_exceeded(format!("no response within {deadline:?}")),
                None => Status::unavailable("the node is unreachable"),
            };
            let info = status.get_details_error_info();
            let message = status.message().to_owned();
            // A node's own errors have details.
            if status.code() == Code::Unavailable && info.is_none() {
                unreachable.cancel();
            }
            let object = info.as_ref().and_then(|info| info.metadata.get("object").cloned());
            reasons.insert(match (status.code(), object) {
                (Code::NotFound, Some(object)) => return Err(Error::Missing { object }),
                (Code::DataLoss, Some(object)) => return Err(Error::Damaged { object, reason: message }),
                // Every node would refuse. The plan is out of date, and the next one cancels or changes the step.
                (Code::PermissionDenied | Code::FailedPrecondition, _) => return Err(unavailable(&message)),
                (Code::Unimplemented, _) => TOO_OLD.to_owned(),
                _ if info.is_some() => format!("on a control node: {message}"),
                _ => format!("the connection to a control node failed: {message}"),
            });
            failed = Some(turn);
        }
        Err(unavailable(&reasons.into_iter().collect::<Vec<_>>().join("; ")))
    }
}

fn deadline_for(bytes: u64) -> Duration {
    BASE_DEADLINE + Duration::from_secs(bytes / MIN_BYTES_PER_SECOND)
}

async fn receive(
    mut client: Client,
    request: v1::ReadObjectRequest,
    buffer: &Mutex<Vec<u8>>,
) -> Result<(), Status> {
    let wrong_length = || Status::internal("the response has the wrong length");
    let mut missing = request.length;
    buffer.lock().clear();
    let mut messages = client.read_object(request).await?.into_inner();
    while let Some(message) = messages.message().await? {
        missing = missing.checked_sub(message.data.len() as u64).ok_or_else(wrong_length)?;
        buffer.lock().extend_from_slice(&message.data);
    }
    if missing == 0 { Ok(()) } else { Err(wrong_length()) }
}

impl Relay for StoreRelay {
    fn check<'a>(&'a self, scope: &'a Scope) -> BoxFuture<'a, Result<Checked, Error>> {
        let attempt = move |mut client: Client| {
            let request = v1::CheckStoreRequest { scope: Some(self.wire(scope)) };
            async move {
                let v1::CheckStoreResponse { readable, damage } =
                    client.check_store(request).await?.into_inner();
                Ok::<_, Status>(Checked { readable, damage: (!damage.is_empty()).then_some(damage) })
            }
            .boxed()
        };
        self.call(
            &scope.store_url,
            if scope.checkpoint.is_some() { CHECK_DEADLINE } else { BASE_DEADLINE },
            attempt,
        )
        .boxed()
    }

    fn sizes<'a>(
        &'a self,
        scope: &'a Scope,
        names: Vec<String>,
    ) -> BoxFuture<'a, Result<BTreeMap<String, u64>, Error>> {
        let deadline = BASE_DEADLINE + LOOKUP_TIME * names.len() as u32;
        let attempt = move |mut client: Client| {
            let request = v1::StatObjectsRequest { scope: Some(self.wire(scope)), names: names.clone() };
            async move { Ok::<_, Status>(client.stat_objects(request).await?.into_inner().sizes) }.boxed()
        };
        self.call(&scope.store_url, deadline, attempt).boxed()
    }

    fn read<'a>(
        &'a self,
        scope: &'a Scope,
        name: &'a str,
        range: Range<u64>,
        buffer: &'a mut Vec<u8>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        let offset = range.start;
        let length = range.end - range.start;
        let request =
            v1::ReadObjectRequest { scope: Some(self.wire(scope)), name: name.to_owned(), offset, length };
        async move {
            let shared = Mutex::new(std::mem::take(buffer));
            let call = self
                .call(&scope.store_url, deadline_for(length), |client| {
                    receive(client, request.clone(), &shared).boxed()
                })
                .boxed();
            let result = call.await;
            *buffer = std::mem::take(&mut *shared.lock());
            result
        }
        .boxed()
    }

    fn create<'a>(
        &'a self,
        scope: &'a Scope,
        name: &'a str,
        data: Bytes,
    ) -> BoxFuture<'a, Result<(), Error>> {
        let size_bytes = data.len() as u64;
        let attempt = move |mut client: Client| {
            let mut messages = vec![v1::CreateObjectRequest {
                scope: Some(self.wire(scope)),
                name: name.to_owned(),
                size_bytes,
                data: Bytes::new(),
            }];
            for chunk in data.chunks(CHUNK_BYTES) {
                messages.push(v1::CreateObjectRequest { data: data.slice_ref(chunk), ..Default::default() });
            }
            async move { client.create_object(stream::iter(messages)).await.map(drop) }.boxed()
        };
        self.call(&scope.store_url, deadline_for(size_bytes), attempt).boxed()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use sandkeeper_transport::tls::Dialer;
    use tokio::net::TcpSocket;
    use tokio::sync::watch;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_leave_an_unreachable_node_together() {
        // A listener with a full backlog drops SYNs, like a machine that is off.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let _in_backlog = std::net::TcpStream::connect(address).unwrap();
        let (_sender, addresses) = watch::channel([address].into());
        let relay = StoreRelay::new("a".to_owned(), ClusterClient::new(addresses, Dialer::default()));

        let began = Instant::now();
        let request = || {
            let attempt = |mut client: Client| {
                async move { client.check_store(v1::CheckStoreRequest::default()).await }.boxed()
            };
            relay.call("store", BASE_DEADLINE, attempt)
        };
        let results = join_all((0..8).map(|_| request())).await;
        assert!(results.iter().all(|result| matches!(result, Err(Error::Unavailable { .. }))));
        assert_eq!(began.elapsed().as_secs(), 6, "both attempts wait for one connect timeout");
    }
}
