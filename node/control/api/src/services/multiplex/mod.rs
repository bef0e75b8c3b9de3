//! `MultiplexService`: many writes in one stream.
//!
//! A session only replaces HTTP/2's framing. Each write becomes a request again, and runs in a task of its own through
//! the layers and the handler of a plain call. A client that stops reading is backpressured, because the response stream
//! is what reads the requests.

mod write;

use std::collections::HashMap;

use axum::http;
use futures::StreamExt;
use futures::stream::BoxStream;
use prost::Message;
use sandkeeper_proto::multiplex::{FULL_MESSAGE_BYTES, MAX_REQUEST_BYTES, MAX_WRITES};
use sandkeeper_proto::v1::multiplex_service_server::MultiplexService;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_transport::ConnectionInfo;
use sandkeeper_transport::shares::{Permit, Pool};
use tokio::runtime::Handle;
use tokio::task::{AbortHandle, JoinError, JoinSet, yield_now};
use tokio_util::task::AbortOnDropHandle;
use tonic::body::Body;
use tonic::{Code, Request, Response, Status, Streaming};

pub(super) use self::write::Services;
use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::invalid;
use super::status::{Problem, RpcResult, fault, rejected, shutting_down};

/// The most sessions of a node. Further clients make plain calls.
const MAX_SESSIONS: usize = 2_048;

/// The sequence of a write, and its response. That counts against its caller's limits until it is read.
type Finished = (u64, http::Response<Body>);

pub(super) struct Multiplex {
    api: Api,
    services: Services,
    sessions: Pool,
    /// Runs the sessions and their writes.
    runtime: Handle,
}

impl Multiplex {
    pub(super) fn new(api: Api, services: Services, runtime: Handle) -> Self {
        let sessions = Pool::new(MAX_SESSIONS, "write sessions of this node", "make plain calls");
        Self { api, services, sessions, runtime }
    }
}

#[tonic::async_trait]
impl MultiplexService for Multiplex {
    type MultiplexWritesStream = BoxStream<'static, Result<v1::MultiplexWritesResponse, Status>>;

    async fn multiplex_writes(
        &self,
        request: Request<Streaming<v1::MultiplexWritesRequest>>,
    ) -> RpcResult<Self::MultiplexWritesStream> {
        let share = Call::from_request(&request, DEFAULT_DEADLINE)?.scope().share();
        let permit = self.sessions.take(&share).map_err(|full| {
            Problem::new(Reason::TooManyStreams, full.to_string()).retry_after(DEFAULT_DEADLINE).status()
        })?;
        self.api.parts().metrics.write_sessions.inc();
        let session = Session {
            api: self.api.clone(),
            services: self.services.clone(),
            connection: request.extensions().get().cloned(),
            requests: request.into_inner(),
            is_reading: true,
            tasks: JoinSet::new(),
            unfinished: HashMap::new(),
            last_sequence: 0,
            announced_term: None,
            _permit: permit,
        };
        let runtime = self.runtime.clone();
        let responses = futures::stream::try_unfold(Box::new(session), move |mut session| {
            let next = AbortOnDropHandle::new(runtime.spawn(async move {
                session.next().await.map(|response| response.map(|response| (response, session)))
            }));
            async move { next.await.unwrap_or_else(|_| Err(fault("the task of a write session failed"))) }
        });
        Ok(Response::new(responses.boxed()))
    }
}

/// Dropping a session cancels its writes.
struct Session {
    api: Api,
    services: Services,
    connection: Option<ConnectionInfo>,
    requests: Streaming<v1::MultiplexWritesRequest>,
    is_reading: bool,
    tasks: JoinSet<Finished>,
    unfinished: HashMap<u64, AbortHandle>,
    last_sequence: u64,
    announced_term: Option<u64>,
    _permit: Permit,
}

impl Session {
    /// Starts writes until there is something to send. Returns `None` at the end of the session.
    async fn next(&mut self) -> Result<Option<v1::MultiplexWritesResponse>, Status> {
        let api = self.api.clone();
        let raft = &api.parts().raft;
        let stop = &api.parts().stop;
        while self.is_reading || !self.tasks.is_empty() {
            // The tasks of cancelled writes take a moment to end.
            let may_read = self.is_reading && self.tasks.len() <= MAX_WRITES;
            tokio::select! {
                biased;
                (term, is_this_node) = raft.leader_after(self.announced_term) => {
                    self.announced_term = Some(term);
                    let leader = Some(v1::KnownLeader { term, is_this_node });
                    return Ok(Some(v1::MultiplexWritesResponse { results: Vec::new(), leader }));
                }
                Some(first) = self.tasks.join_next() => {
                    let results = self.results(first).await?;
                    if !results.is_empty() {
                        return Ok(Some(v1::MultiplexWritesResponse { results, leader: None }));
                    }
                }
                () = stop.cancelled(), if self.is_reading => self.is_reading = false,
                request = self.requests.message(), if may_read => match request.map_err(explain_oversized)? {
                    Some(request) => self.start(request)?,
                    None => self.is_reading = false,
                },
            }
        }
        if stop.is_cancelled() { Err(shutting_down()) } else { Ok(None) }
    }

    fn start(&mut self, request: v1::MultiplexWritesRequest) -> Result<(), Status> {
        for sequence in &request.cancelled {
            if let Some(task) = self.unfinished.remove(sequence) {
                task.abort();
            }
        }
        if self.unfinished.len() + request.writes.len() > MAX_WRITES {
            let rule = format!("a session may have at most {MAX_WRITES} unfinished writes");
            return Err(rejected(invalid("writes", rule)));
        }
        self.api.parts().metrics.multiplexed_writes.inc_by(request.writes.len() as u64);
        for write in request.writes {
            let sequence = write.sequence;
            if sequence <= self.last_sequence {
                let rule = format!("must be greater than {}", self.last_sequence);
                return Err(rejected(invalid("writes.sequence", rule)));
            }
            self.last_sequence = sequence;
            let response = write::serve(self.services.clone(), write, self.connection.clone());
            self.unfinished.insert(sequence, self.tasks.spawn(async move { (sequence, response.await) }));
        }
        Ok(())
    }

    /// The results of `first` and of the other writes that have finished.
    async fn results(
        &mut self,
        first: Result<Finished, JoinError>,
    ) -> Result<Vec<v1::MultiplexedResult>, Status> {
        // One entry completes many writes. Let their tasks run, so that the results share a message.
        if !self.tasks.is_empty() {
            yield_now().await;
        }
        let mut results = Vec::new();
        let mut bytes = 0;
        let mut next = Some(first);
        while let Some(finished) = next {
            match finished {
                Ok((sequence, response)) => {
                    self.unfinished.remove(&sequence);
                    let result = write::result(sequence, response).await;
                    bytes += result.encoded_len();
                    results.push(result);
                }
                Err(error) if error.is_cancelled() => {}
                Err(_) => return Err(fault("the handler of a multiplexed write panicked")),
            }
            next = if bytes < FULL_MESSAGE_BYTES { self.tasks.try_join_next() } else { None };
        }
        Ok(results)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.api.parts().metrics.write_sessions.dec();
    }
}

/// tonic reports an oversized message as OUT_OF_RANGE.
fn explain_oversized(status: Status) -> Status {
    if status.code() == Code::OutOfRange { super::oversized::too_large(MAX_REQUEST_BYTES) } else { status }
}
