//! Streams a sandbox's log through a tunnel.

use std::io;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use sandkeeper_agent_base::logs::{Change, Clock, Position, Reader, Wanted};
use sandkeeper_agent_runtimes::runtime::LogError;
use sandkeeper_async::{Backoff, blocking};
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;

use super::{Failure, Gone, Tunnel, Up};

/// The pause between two reads of a followed log that cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time between two waits for output, so that many small writes are sent together.
const BATCHING_DELAY: Duration = Duration::from_millis(20);
/// How often an idle stream repeats its position. Clients detect a frozen node by its absence.
const HEARTBEAT: Duration = Duration::from_secs(1);
/// The longest such interval, for a client that lets it double.
const LONGEST_HEARTBEAT: Duration = Duration::from_secs(8);

/// The log that a tunnel streams.
#[derive(Clone, Debug)]
pub struct Source {
    /// The log file, which may not exist yet.
    pub path: PathBuf,
    /// Records timestamps, if the log's writer does not.
    pub clock: Option<Arc<Clock>>,
    /// Cancelled when nothing more will be written.
    pub ended: CancellationToken,
}

/// Sends the requested output until it ends or the caller disconnects.
pub(super) async fn stream(
    tunnel: &mut Tunnel,
    source: Result<Source, LogError>,
    request: &v1::LogsRequest,
) -> Result<(), Failure> {
    let source = source.map_err(|error| no_log(request, error.reason))?;
    tokio::select! {
        result = copy(&source, request, &tunnel.up) => result,
        () = Tunnel::gone(&mut tunnel.down) => Ok(()),
    }
}

/// A log that was read before will not come back, so a client that resumes must not retry.
fn no_log(request: &v1::LogsRequest, reason: impl Into<String>) -> Failure {
    let resumes = !request.position.is_empty();
    Failure::new(if resumes { TunnelFailureKind::NotRunning } else { TunnelFailureKind::Unspecified }, reason)
}

fn unreadable(error: &io::Error) -> Failure {
    Failure::new(TunnelFailureKind::Unspecified, format!("cannot read the log: {error}"))
}

async fn open(source: &Source, request: &v1::LogsRequest) -> Result<Reader, Failure> {
    let from = (!request.position.is_empty()).then(|| Position::decode(&*request.position)).transpose();
    let wanted = Wanted {
        lines: request.tail_lines,
        since: request.since_millis.map(Duration::from_millis),
        timestamps: request.timestamps,
        follow: request.follow,
        from: from.map_err(|_| Failure::new(TunnelFailureKind::NotSupported, "invalid log position"))?,
    };
    let Source { path, clock, .. } = source.clone();
    let reader = blocking(move || Reader::open(&path, clock, wanted)).await;
    let missing = "the sandbox has no log: it has written nothing, or the log was removed; run `sandkeeper \
                   explain` for its history";
    reader.map_err(|error| unreadable(&error))?.ok_or_else(|| no_log(request, missing))
}

/// Reads the next chunk. Without `with_data`, it only reports the position.
async fn read(mut reader: Reader, with_data: bool) -> Result<(Reader, v1::LogChunk), Failure> {
    let read = blocking(move || {
        let data = if with_data { reader.read()? } else { Vec::new() };
        let position = reader.position()?.encode_to_vec();
        let gap = reader.take_gap();
        Ok((reader, v1::LogChunk { data, position, gap }))
    });
    read.await.map_err(|error| unreadable(&error))
}

/// The next change of a followed log. After a rotation, the path names the new file, or none for a moment.
async fn watch(source: &Source, request: &v1::LogsRequest) -> Option<Change> {
    let path = request.follow.then(|| source.path.clone())?;
    blocking(move || Change::watch(&path)).await
}

async fn until_changed(change: Option<Change>, not_before: Instant) {
    let Some(change) = change else { return sleep_until(Instant::now() + POLL_INTERVAL).await };
    change.happened().await;
    sleep_until(not_before).await;
}

async fn copy(source: &Source, request: &v1::LogsRequest, up: &Up) -> Result<(), Failure> {
    let (mut reader, mut chunk) = read(open(source, request).await?, false).await?;
    if send(chunk, request, up).await.is_err() {
        return Ok(());
    }
    let mut heartbeats =
        Backoff::new(HEARTBEAT, if request.heartbeat_backoff { LONGEST_HEARTBEAT } else { HEARTBEAT });
    let mut heartbeat = Instant::now() + heartbeats.advance();
    let mut not_before = Instant::now();
    let mut change = watch(source, request).await;
    loop {
        // Check before the read, so that the read includes all output from before the end.
        let last = !request.follow || source.ended.is_cancelled();
        (reader, chunk) = read(reader, true).await?;
        if !chunk.data.is_empty() || chunk.gap {
            if send(chunk, request, up).await.is_err() {
                return Ok(());
            }
            heartbeats.reset();
            heartbeat = Instant::now() + heartbeats.advance();
            continue;
        }
        if last {
            break;
        }
        let mut changed = pin!(source.ended.run_until_cancelled(until_changed(change, not_before)));
        // A log can keep changing without new output, which must not suppress the heartbeats.
        while heartbeat <= Instant::now() || timeout_at(heartbeat, &mut changed).await.is_err() {
            if send(chunk.clone(), request, up).await.is_err() {
                return Ok(());
            }
            heartbeat = Instant::now() + heartbeats.advance();
        }
        not_before = Instant::now() + BATCHING_DELAY;
        change = watch(source, request).await;
    }
    if request.positions {
        // Mark the end, because a tunnel that is cancelled looks to the node like one that was closed.
        let _ = up.send(Output::Exited(v1::ExecExited::default())).await;
    }
    Ok(())
}

/// Sends a chunk. A node of release 0.1.0 does not ask for positions, and gets only the data.
async fn send(chunk: v1::LogChunk, request: &v1::LogsRequest, up: &Up) -> Result<(), Gone> {
    if request.positions {
        up.0.send(v1::TunnelUp { log: Some(chunk), ..v1::TunnelUp::default() }).await.map_err(|_| Gone)
    } else if chunk.data.is_empty() {
        Ok(())
    } else {
        up.send(Output::Stdout(chunk.data.into())).await
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tokio::sync::mpsc;

    use super::super::dial::MAX_QUEUED_MESSAGES;
    use super::*;

    async fn next(queue: &mut mpsc::Receiver<v1::TunnelUp>) -> Option<bytes::Bytes> {
        let Some(Output::Stdout(data)) = queue.recv().await?.output?.output else {
            panic!("logs are output")
        };
        Some(data)
    }

    #[tokio::test]
    async fn a_followed_log_ends_with_the_sandbox_and_misses_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let mut file = std::fs::File::create(&path).unwrap();
        file.write_all(b"first ").unwrap();
        let source = Source { path, clock: None, ended: CancellationToken::new() };
        let (sender, mut queue) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let ended = source.ended.clone();
        let copying = tokio::spawn(async move {
            copy(&source, &v1::LogsRequest { follow: true, ..v1::LogsRequest::default() }, &Up(sender)).await
        });
        assert_eq!(&next(&mut queue).await.unwrap()[..], b"first ");
        file.write_all(b"last").unwrap();
        ended.cancel();
        let mut rest = Vec::new();
        while let Some(data) = next(&mut queue).await {
            rest.extend_from_slice(&data);
        }
        assert_eq!(rest, b"last");
        copying.await.unwrap().unwrap();
    }

    fn follow(path: PathBuf, request: v1::LogsRequest) -> mpsc::Receiver<v1::TunnelUp> {
        let source = Source { path, clock: None, ended: CancellationToken::new() };
        let (sender, queue) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let request = v1::LogsRequest { follow: true, ..request };
        tokio::spawn(async move { copy(&source, &request, &Up(sender)).await });
        queue
    }

    #[tokio::test]
    async fn a_follower_is_woken_across_rotations() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.log");
        let mut file = std::fs::File::create(&path).unwrap();
        let mut queue = follow(path.clone(), v1::LogsRequest::default());
        for number in 0..9 {
            if number % 3 == 2 {
                std::fs::rename(&path, sandkeeper_agent_base::logs::older(&path)).unwrap();
                file = std::fs::File::create(&path).unwrap();
            }
            file.write_all(&[number]).unwrap();
            let data = tokio::time::timeout(Duration::from_secs(60), next(&mut queue)).await.unwrap();
            assert_eq!(data.unwrap()[..], [number]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn heartbeats_back_off_only_for_a_client_that_allows_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (heartbeat_backoff, expected) in [(false, 32), (true, 7)] {
            let request = v1::LogsRequest { positions: true, heartbeat_backoff, ..Default::default() };
            let mut queue = follow(file.path().to_owned(), request);
            let end = Instant::now() + Duration::from_millis(31_500);
            let mut messages = 0;
            while let Ok(Some(_)) = timeout_at(end, queue.recv()).await {
                messages += 1;
            }
            assert_eq!(messages, expected);
        }
    }

    #[tokio::test]
    async fn a_missing_log_is_reported() {
        let source = Source { path: "/nonexistent/log".into(), clock: None, ended: CancellationToken::new() };
        let (sender, _queue) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let error = copy(&source, &v1::LogsRequest::default(), &Up(sender)).await.unwrap_err();
        assert!(error.reason.contains("written nothing"), "{error:?}");
    }
}
