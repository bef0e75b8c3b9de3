//! The output of a sandbox.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;
use tokio_util::sync::CancellationToken;

use super::{Failure, Tunnel, Up};
use crate::blocking::blocking;
use crate::logs::{Clock, Reader, Wanted};

/// How often a followed log is looked at. Workloads write to it themselves, so nobody tells of it.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// What a tunnel shows.
#[derive(Clone, Debug)]
pub(crate) struct Source {
    /// The log file. It may not be there yet.
    pub(crate) path: PathBuf,
    /// Who notes when it grows, if that is not who writes it.
    pub(crate) clock: Option<Arc<Clock>>,
    /// Cancelled when nothing more will be written.
    pub(crate) ended: CancellationToken,
}

/// Passes on what was asked for, until there is no more or the caller has gone.
pub(super) async fn show(
    tunnel: &mut Tunnel,
    source: Result<Source, String>,
    request: &v1::LogsRequest,
) -> Result<(), Failure> {
    let failed = |reason| Failure::new(v1::TunnelFailureKind::Unspecified, reason);
    let source = source.map_err(failed)?;
    tokio::select! {
        result = copy(&source, request, &tunnel.up) => result.map_err(failed),
        () = Tunnel::gone(&mut tunnel.down) => Ok(()),
    }
}

async fn copy(source: &Source, request: &v1::LogsRequest, up: &Up) -> Result<(), String> {
    let failed = |error: io::Error| format!("cannot read the log: {error}");
    let wanted = Wanted {
        lines: request.tail_lines,
        since: request.since_millis.map(Duration::from_millis),
        timestamps: request.timestamps,
        follow: request.follow,
    };
    let opened = source.clone();
    let opened = blocking(move || Reader::open(&opened.path, opened.clock, wanted)).await;
    let Some(mut reader) = opened.map_err(failed)? else {
        return Err(
            "the sandbox has no log: it has written nothing, or the log was removed; run `sandkeeper \
         explain` for its history"
                .to_owned(),
        );
    };
    loop {
        // Asked before reading, so that what was written before the end is read after it.
        let last = !request.follow || source.ended.is_cancelled();
        loop {
            let read;
            (reader, read) = blocking(move || {
                let read = reader.read();
                (reader, read)
            })
            .await;
            let bytes = read.map_err(failed)?;
            if bytes.is_empty() {
                break;
            }
            if up.send(Output::Stdout(bytes.into())).await.is_err() {
                return Ok(());
            }
        }
        if last {
            return Ok(());
        }
        tokio::select! {
            () = source.ended.cancelled() => {}
            () = tokio::time::sleep(LOOK_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use tokio::sync::mpsc;

    use super::super::AHEAD;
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
        let (sender, mut queue) = mpsc::channel(AHEAD);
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

    #[tokio::test]
    async fn a_log_that_is_not_there_is_said_so() {
        let source = Source { path: "/nonexistent/log".into(), clock: None, ended: CancellationToken::new() };
        let (sender, _queue) = mpsc::channel(AHEAD);
        let error = copy(&source, &v1::LogsRequest::default(), &Up(sender)).await.unwrap_err();
        assert!(error.contains("written nothing"), "{error}");
    }
}
