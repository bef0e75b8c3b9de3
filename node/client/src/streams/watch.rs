//! An event watch that survives server failures.

use futures::{Stream, StreamExt, stream};
use sandkeeper_proto::v1;
use tokio::time::timeout;
use tonic::{Code, Request, Streaming};

use crate::client::{Client, Retry, Span};
use crate::error::{ClientError, ServerFailureKind};
use crate::failure::{Failure, is_limit};
use crate::retry::attempts::Attempts;
use crate::transport::connections::{CallSlot, Lease};

/// A stream of events from a given revision, without gaps or duplicates, even when it changes servers.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    filter: v1::EventFilter,
    /// The next revision. `None`: the watch starts at the current revision, which is not known yet.
    next: Option<u64>,
    /// The cluster that the revisions belong to; empty until known.
    cluster_id: String,
    open: Option<OpenStream>,
}

/// The stream that is being read.
#[derive(Debug)]
struct OpenStream {
    server: usize,
    stream: Streaming<v1::WatchEventsResponse>,
    _slot: CallSlot,
}

impl Watch {
    pub(crate) fn new(client: Client, from: u64, filter: v1::EventFilter) -> Self {
        Self { client, filter, next: (from > 0).then_some(from), cluster_id: String::new(), open: None }
    }

    /// The next revision that this watch will read, once known. Pass it to a new watch to resume from here.
    pub fn position(&self) -> Option<u64> {
        self.next
    }

    /// Makes the watch fail with `CLUSTER_REPLACED` in any other cluster, such as one that was restored from a backup.
    pub fn in_cluster(self, cluster_id: impl Into<String>) -> Self {
        Self { cluster_id: cluster_id.into(), ..self }
    }

    /// The cluster that the revisions belong to. It is known after the first response.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the next events, or a bookmark: no events, and the revision up to which none matched. Cancel safe.
    ///
    /// # Errors
    /// If no server can serve the watch within the client's deadline, or the cluster refuses it. `OUT_OF_RANGE` means
    /// that the revision is no longer retained, or that the cluster has since been restored from a backup.
    pub async fn next(&mut self) -> Result<v1::WatchEventsResponse, ClientError> {
        let client = self.client.clone();
        let mut attempts = Attempts::new(&client);
        // The deadline counts from the first failure, not from the call: a watch may be idle for days.
        let mut has_failed = false;
        loop {
            let failed = if self.open.is_none() {
                match self.open(&client, &attempts).await? {
                    Ok(open) => {
                        self.open = Some(open);
                        continue;
                    }
                    Err(failure) => failure,
                }
            } else {
                match self.receive().await {
                    Ok(message) => match self.accept(message) {
                        Ok(Some(fresh)) => return Ok(fresh),
                        Ok(None) => continue,
                        Err(gap) => {
                            self.confine(&client, gap).await?;
                            continue;
                        }
                    },
                    Err((server, failure)) => {
                        if !has_failed {
                            attempts = Attempts::new(&client);
                        }
                        attempts.server = server;
                        failure
                    }
                }
            };
            has_failed = true;
            attempts.failed(failed, Retry::Always).await?;
        }
    }

    /// Converts the watch into a stream of single events, which ends after an error.
    pub fn into_events(self) -> impl Stream<Item = Result<v1::Event, ClientError>> {
        let batches = stream::unfold(Some(self), |watch| async {
            let mut watch = watch?;
            match watch.next().await {
                Ok(message) => Some((message.events.into_iter().map(Ok).collect::<Vec<_>>(), Some(watch))),
                Err(error) => Some((vec![Err(error)], None)),
            }
        });
        batches.flat_map(stream::iter)
    }

    /// Opens the stream on the current server. The outer error is final, and the inner one may be transient.
    async fn open(
        &mut self,
        client: &Client,
        attempts: &Attempts<'_>,
    ) -> Result<Result<OpenStream, Failure>, ClientError> {
        client.check_filter(Some(&self.filter)).await?;
        let from = match self.next {
            Some(next) => next,
            None => self.resolve_now(client).await?,
        };
        let server = client.server(attempts.server);
        let filter = Some(self.filter.clone());
        let cluster_id = self.cluster_id.clone();
        let request = v1::WatchEventsRequest { from_revision: from, filter, cluster_id };
        let budget = attempts.budget(Span::Stream);
        let Lease { channel, slot } = server.connections.lease();
        let mut events = crate::transport::stubs::event(client.metadata.attach(channel));
        Ok(match timeout(budget, events.watch_events(Request::new(request))).await {
            Ok(Ok(response)) => {
                Ok(OpenStream { server: attempts.server, stream: response.into_inner(), _slot: slot })
            }
            Ok(Err(status)) => Err(failure(&server.address, &status)),
            Err(_) => Err(Failure::timed_out(&server.address, budget)),
        })
    }

    /// Resolves "now" to a revision once, so that a failure before the first event loses nothing.
    async fn resolve_now(&mut self, client: &Client) -> Result<u64, ClientError> {
        let next = client.revision().await? + 1;
        self.next = Some(next);
        Ok(next)
    }

    /// Returns the next message of the open stream. On failure, closes the stream and returns the server and
    /// the error.
    async fn receive(&mut self) -> Result<v1::WatchEventsResponse, (usize, Failure)> {
        let open = self.open.as_mut().expect("the caller opened the stream");
        let address = &self.client.server(open.server).address;
        let failed = match open.stream.next().await {
            Some(Ok(message)) => return Ok(message),
            Some(Err(status)) => failure(address, &status),
            None => Failure::transient(
                address,
                ServerFailureKind::Unavailable,
                "the server closed the stream".to_owned(),
            ),
        };
        let server = open.server;
        self.open = None;
        Err((server, failed))
    }

    /// Drops events that were already seen, and advances the position. Returns `None` if nothing was new.
    fn accept(
        &mut self,
        mut message: v1::WatchEventsResponse,
    ) -> Result<Option<v1::WatchEventsResponse>, ClientError> {
        if !message.cluster_id.is_empty() {
            self.cluster_id.clone_from(&message.cluster_id);
        }
        let next = self.next.unwrap_or_default();
        let was_bookmark = message.events.is_empty();
        message.events.retain(|event| event.revision >= next);
        if self.filter == v1::EventFilter::default() {
            self.check_gapless(&message)?;
        }
        let last = message.events.last().map_or(0, |event| event.revision).max(message.revision);
        let is_new = if was_bookmark { last + 1 >= next } else { !message.events.is_empty() };
        self.next = Some(next.max(last + 1));
        Ok(is_new.then_some(message))
    }

    /// Handles a gap. A node of the second release leaves gaps for credentials that are limited to a namespace, so the
    /// watch reopens with that filter. For any other credentials, the gap is a fault.
    async fn confine(&mut self, client: &Client, gap: ClientError) -> Result<(), ClientError> {
        self.open = None;
        match client.who_am_i().await {
            Ok(me) if !me.namespace.is_empty() => self.filter.namespace = me.namespace,
            // A server without the call has no credentials either.
            Err(error) if error.code() != Some(Code::Unimplemented) => return Err(error),
            _ => return Err(gap),
        }
        Ok(())
    }

    /// Without a filter every revision must arrive.
    fn check_gapless(&self, message: &v1::WatchEventsResponse) -> Result<(), ClientError> {
        let expected = self.next.unwrap_or_default()..;
        let gap = expected.zip(&message.events).find(|(expected, event)| *expected != event.revision);
        let Some((expected, event)) = gap else { return Ok(()) };
        let text = format!(
            "revision {expected} is missing: {} sent revision {} instead",
            message.node, event.revision
        );
        Err(ClientError::refused(&message.node, &tonic::Status::data_loss(text)))
    }
}

/// A watch is safe to repeat, so it retries after errors that are final for other calls. For example, a server
/// disconnects a slow watcher and expects it to reconnect.
fn failure(server: &str, status: &tonic::Status) -> Failure {
    match status.code() {
        // Only a local error has a source.
        _ if is_limit(status) || std::error::Error::source(status).is_some() => {
            Failure::from_status(server, status)
        }
        Code::ResourceExhausted | Code::Aborted | Code::Internal | Code::Unknown => {
            Failure::transient(server, ServerFailureKind::Unavailable, status.message().to_owned())
        }
        _ => Failure::from_status(server, status),
    }
}
