//! An HTTP/1.1 connection to a port of a sandbox, carried by a stream of the cluster's API.

use std::future::{pending, ready};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use bytes::Bytes;
use futures::{StreamExt, stream};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use sandkeeper_client::{CellReport, ClientError, PortReader, PortWriter, Reason, v1};
use tokio::io::{DuplexStream, copy_bidirectional};
use tokio::sync::{Notify, OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::{ReaderStream, StreamReader};
use tokio_util::sync::CancellationToken;

use super::access::{Key, Permit};
use super::cells::Cell;
use crate::error::ApiError;
use crate::gateway::{Gateway, by_id};
use crate::wake;

const BUFFER_BYTES: usize = 64 * 1024;
/// The starts and results of cells that wait for the stream.
const CELL_REPORTS: usize = 4;
/// The most headers of a response, and their size. Browsers accept about as much.
const MAX_HEADERS: usize = 1_024;
const MAX_HEADER_BYTES: usize = 256 * 1024;
/// A connection that carries no byte in either direction for this long is closed.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long the last bytes may take after one side has closed, or the gateway has begun to stop.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// After a sandbox was started again, requests wait this long for its port to listen.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(15);
const LISTEN_INTERVAL: Duration = Duration::from_millis(200);

/// The permits that a connection holds against the limits on previews.
pub(super) type Slots = Vec<OwnedSemaphorePermit>;

/// An open connection. Dropping it closes the connection after the current response.
pub(super) struct Connection {
    pub key: Key,
    pub sender: SendRequest<Body>,
    pub is_reused: bool,
    /// The stream owns them, because it may outlive this.
    slots: Weak<Mutex<Slots>>,
    /// A weak sender, so that it does not keep the stream open.
    reports: mpsc::WeakSender<CellReport>,
    /// Cancelled when the stream has ended.
    ended: CancellationToken,
}

impl Connection {
    /// Connects, and wakes the sandbox if it is idle. `slots` and `held` are dropped when the stream ends.
    pub(super) async fn open(
        gateway: &Gateway,
        permit: &Permit,
        slots: Slots,
        held: impl Send + 'static,
    ) -> Result<Self, ApiError> {
        let (writer, reader) = dial(permit).await.map_err(|error| explain(error, permit.key.port))?;
        let (to_sandbox, outgoing) = tokio::io::duplex(BUFFER_BYTES);
        let (incoming, from_sandbox) = mpsc::channel::<Bytes>(1);
        // Only an empty chunk is a regular end. Otherwise a truncated response without a length would look complete.
        let broken = stream::iter([Err(io::Error::other("the connection to the sandbox broke"))]);
        let from_sandbox = ReceiverStream::new(from_sandbox).map(Ok).chain(broken);
        let from_sandbox =
            from_sandbox.take_while(|chunk| ready(!chunk.as_ref().is_ok_and(Bytes::is_empty))).boxed();
        let io = TokioIo::new(tokio::io::join(StreamReader::new(from_sandbox), to_sandbox));
        let (mut sender, driver) = http()
            .handshake(io)
            .await
            .map_err(|error| bad_gateway(Reason::BadResponse, error.to_string()))?;
        // Its errors reach the request or the response's body.
        gateway.tasks().spawn(driver.with_upgrades());

        let (sender_of_reports, reports) = mpsc::channel(CELL_REPORTS);
        let weak_reports = sender_of_reports.downgrade();
        let outgoing = Outgoing { bytes: outgoing, reports, open: sender_of_reports };
        let ended = CancellationToken::new();
        let owned = Arc::new(Mutex::new(slots));
        let slots = Arc::downgrade(&owned);
        let held = (owned, held, ended.clone().drop_guard());
        let key = permit.key.clone();
        let permit = permit.clone();
        let stopping = gateway.stopping().clone();
        gateway.tasks().spawn(async move {
            tokio::select! {
                () = carry(outgoing, writer, reader, incoming) => {}
                () = permit.revoked() => {}
                () = drain_after(stopping.cancelled()) => {}
                never = wake::undo_late_suspend(&permit.client, &permit.key.sandbox_id) => match never {},
            }
            drop(held);
        });
        // If the application has closed the connection already, the request reports that.
        let _ = sender.ready().await;
        Ok(Self { key, sender, is_reused: false, slots, reports: weak_reports, ended })
    }

    /// Reports that the next request runs a cell with this code.
    pub(super) fn start_cell(&self, code: &str) -> Option<Cell> {
        Cell::start(self.reports.upgrade()?, code)
    }

    /// Exchanges the connection's slots for `other`. Returns false if the stream has ended.
    pub(super) fn swap_slots(&self, other: &mut Slots) -> bool {
        let Some(own) = self.slots.upgrade() else { return false };
        std::mem::swap(&mut *own.lock(), other);
        true
    }

    /// Copies a WebSocket's bytes in both directions.
    pub(super) async fn relay(self, client: OnUpgrade, application: OnUpgrade) {
        let copy = async {
            let (client, application) = tokio::try_join!(client, application).map_err(io::Error::other)?;
            copy_bidirectional(&mut TokioIo::new(client), &mut TokioIo::new(application)).await
        };
        tokio::select! {
            Err(error) = copy => tracing::debug!(sandbox_id = self.key.sandbox_id, %error, "a WebSocket broke"),
            () = drain_after(self.ended.cancelled()) => {}
        }
    }
}

/// Accepts the responses that browsers accept. The client gets them in a regular form.
fn http() -> Builder {
    let mut builder = Builder::new();
    builder
        .max_headers(MAX_HEADERS)
        .max_buf_size(MAX_HEADER_BYTES)
        .allow_spaces_after_header_name_in_responses(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .preserve_header_case(true)
        .title_case_headers(true);
    builder
}

/// Explains why a request got no response.
pub(super) fn no_response(port: u16, error: &hyper::Error) -> ApiError {
    let problem = if error.is_parse_too_large() {
        format!(
            "response headers beyond the fixed limits of {MAX_HEADERS} lines and {MAX_HEADER_BYTES} bytes"
        )
    } else {
        format!("no valid HTTP/1.1 response: {error}")
    };
    bad_gateway(Reason::BadResponse, format!("port {port} sent {problem}"))
}

async fn drain_after(event: impl Future<Output = ()>) {
    event.await;
    sleep(DRAIN_TIMEOUT).await;
}

/// The bytes and cell reports to send to the sandbox.
struct Outgoing {
    bytes: DuplexStream,
    reports: mpsc::Receiver<CellReport>,
    /// Lets cells start until the bytes have ended.
    open: mpsc::Sender<CellReport>,
}

/// Moves bytes between the HTTP client and the stream, until the stream has ended or is no longer used.
async fn carry(
    Outgoing { bytes, mut reports, open }: Outgoing,
    writer: PortWriter,
    mut reader: PortReader,
    incoming: mpsc::Sender<Bytes>,
) {
    let moved = Notify::new();
    let has_request = CancellationToken::new();
    let up = async {
        let requests = async {
            let mut chunks = ReaderStream::with_capacity(bytes, BUFFER_BYTES);
            while let Some(Ok(chunk)) = chunks.next().await {
                has_request.cancel();
                // An application may respond without reading the whole request, so a failed write ends nothing.
                writer.write(chunk).await;
                moved.notify_one();
            }
            drop(open);
        };
        let cells = async {
            while let Some(report) = reports.recv().await {
                writer.report(report).await;
            }
        };
        tokio::join!(cells, requests);
        drop(writer);
        pending::<()>().await;
    };
    let down = async {
        // A simple server responds as soon as it has accepted. hyper rejects a response that precedes the request.
        has_request.cancelled().await;
        let report = |error: ClientError| tracing::info!(%error, "the connection of a preview broke");
        while let Some(chunk) = reader.next().await.map_err(report).ok()? {
            incoming.send(chunk).await.ok()?;
            moved.notify_one();
        }
        incoming.send(Bytes::new()).await.ok();
        reader.finish().await.ok()
    };
    let silent = async { while timeout(SILENCE_TIMEOUT, moved.notified()).await.is_ok() {} };
    tokio::select! {
        () = up => {}
        _ = down => {}
        () = silent => {}
        () = drain_after(incoming.closed()) => {}
    }
}

async fn dial(permit: &Permit) -> Result<(PortWriter, PortReader), ClientError> {
    let client = &permit.client;
    let id = permit.key.sandbox_id.as_str();
    let mut listens_by = None;
    loop {
        let refused =
            match wake::retrying(client, id, || client.forward_port(by_id(id), permit.key.port)).await {
                Err(error) if error.is(Reason::ConnectionRefused) => error,
                result => return result,
            };
        if listens_by.is_none() {
            let found = client.get(by_id(id), v1::ReadOptions::default()).await?;
            listens_by = Some(Instant::now() + time_to_listen(&found.sandbox.unwrap_or_default()));
        }
        if listens_by <= Some(Instant::now()) {
            return Err(refused);
        }
        sleep(LISTEN_INTERVAL).await;
    }
}

/// What is left of [`LISTEN_TIMEOUT`]. It depends only on the sandbox, because another gateway may have started it.
fn time_to_listen(sandbox: &v1::Sandbox) -> Duration {
    let age = jiff::Timestamp::now().as_nanosecond() - i128::from(sandbox.running_timestamp);
    let age = Duration::from_nanos(u64::try_from(age).unwrap_or(0));
    if sandbox.generation > 1 { LISTEN_TIMEOUT.saturating_sub(age) } else { Duration::ZERO }
}

/// The caller is already authorized, so the only possible client error is a missing grant.
fn explain(error: ClientError, port: u16) -> ApiError {
    let error = ApiError::from(error);
    match error.reason {
        Reason::PermissionDenied => error,
        Reason::ConnectionRefused => bad_gateway(
            Reason::ConnectionRefused,
            format!(
                "the sandbox is running, but nothing listens on port {port}; start a server on that port"
            ),
        ),
        _ if error.status == StatusCode::CONFLICT => {
            ApiError { status: StatusCode::SERVICE_UNAVAILABLE, ..error }
        }
        _ if matches!(error.status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => {
            ApiError { status: StatusCode::BAD_GATEWAY, ..error }
        }
        _ => error,
    }
}

pub(super) fn bad_gateway(reason: Reason, message: impl Into<String>) -> ApiError {
    ApiError::with_status(StatusCode::BAD_GATEWAY, reason, message)
}
