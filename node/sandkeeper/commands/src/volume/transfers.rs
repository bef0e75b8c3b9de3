//! Progress reports for commands that wait while agents upload or download volumes.

use std::cell::RefCell;
use std::time::Duration;

use sandkeeper_cli_base::output::{ByteCount, Step, with_steps};
use sandkeeper_client::{Client, ClientError, v1};
use tokio::time::sleep;

/// The interval between queries. A wait that is shorter than this makes none.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `work`. If it is slow, reports `what`, or the transfers of the sandbox's volumes while there are any.
pub async fn of_sandbox<T>(
    what: &str,
    client: &Client,
    sandbox: &v1::SandboxRef,
    work: impl Future<Output = T>,
) -> T {
    let volumes = async || {
        let sandbox = client.get(sandbox.clone(), v1::ReadOptions::default()).await?.sandbox;
        read(client, &refs(&sandbox.unwrap_or_default(), |_| true)).await
    };
    report(what, volumes, work).await
}

/// Like [`of_sandbox`], for the given volumes.
pub async fn of_volumes<T>(
    what: &str,
    client: &Client,
    volumes: &[v1::VolumeRef],
    work: impl Future<Output = T>,
) -> T {
    report(what, async || read(client, volumes).await, work).await
}

/// The volumes of a sandbox whose kind `wanted` accepts.
pub fn refs(sandbox: &v1::Sandbox, wanted: impl Fn(v1::VolumeKind) -> bool) -> Vec<v1::VolumeRef> {
    let mounts = sandbox.volumes.iter().filter(|mount| wanted(mount.kind()));
    mounts
        .map(|mount| v1::VolumeRef { namespace: sandbox.namespace.clone(), name: mount.volume.clone() })
        .collect()
}

/// Reads volumes linearizably.
pub async fn read(client: &Client, volumes: &[v1::VolumeRef]) -> Result<Vec<v1::Volume>, ClientError> {
    let mut found = Vec::new();
    for volume in volumes {
        found.extend(client.get_volume(volume.clone(), v1::ReadOptions::default()).await?.volume);
    }
    Ok(found)
}

async fn report<T>(
    what: &str,
    volumes: impl AsyncFn() -> Result<Vec<v1::Volume>, ClientError>,
    work: impl Future<Output = T>,
) -> T {
    let current = RefCell::new(step(what, &[]));
    let poll = async {
        loop {
            sleep(POLL_INTERVAL).await;
            match volumes().await {
                Ok(volumes) if volumes.is_empty() => break,
                Ok(volumes) => *current.borrow_mut() = step(what, &volumes),
                // `work` reports the errors that matter.
                Err(_) => {}
            }
        }
        std::future::pending::<!>().await
    };
    tokio::select! {
        done = Box::pin(with_steps(|| current.borrow().clone(), work)) => done,
        never = Box::pin(poll) => match never {},
    }
}

fn step(what: &str, volumes: &[v1::Volume]) -> Step {
    let mut parts = Vec::new();
    let mut done = 0;
    let mut total = 0;
    for volume in volumes {
        let Some(transfer) = &volume.transfer else { continue };
        let retry = match transfer.error.as_str() {
            "" => String::new(),
            error => format!(" (retrying: {error})"),
        };
        parts.push(format!("{} {}{retry}", verb(transfer), volume.name));
        done += transfer.done_bytes.min(transfer.total_bytes);
        total += transfer.total_bytes;
    }
    let what = if parts.is_empty() { what.to_owned() } else { parts.join(", ") };
    Step { what, bytes: ByteCount { done, total } }
}

/// `uploading` or `downloading`.
pub fn verb(transfer: &v1::Transfer) -> &'static str {
    if transfer.direction() == v1::TransferDirection::Download { "downloading" } else { "uploading" }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_sums_the_transfers_and_shows_their_errors() {
        let volume = |name: &str, direction: v1::TransferDirection, error: &str| v1::Volume {
            name: name.into(),
            transfer: Some(v1::Transfer {
                store_unavailable: None,
                direction: direction.into(),
                done_bytes: 1,
                total_bytes: 4,
                error: error.into(),
            }),
            ..Default::default()
        };
        assert_eq!(
            step("waiting", &[v1::Volume::default()]),
            Step { what: "waiting".to_owned(), bytes: ByteCount::default() }
        );
        let volumes = [
            volume("a", v1::TransferDirection::Download, ""),
            volume("b", v1::TransferDirection::Upload, "timed out"),
        ];
        let text = "downloading a, uploading b (retrying: timed out)";
        assert_eq!(
            step("waiting", &volumes),
            Step { what: text.to_owned(), bytes: ByteCount { done: 2, total: 8 } }
        );
    }
}
