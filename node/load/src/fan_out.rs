//! Measures the delivery of writes to watchers.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};

use crate::load::{Found, Load};

/// Callers that write while others watch.
pub const WRITERS: u16 = 16;
/// After the last write, a watcher that receives nothing for this long has failed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of histograms that the watchers share. Growing one per watcher would dominate a round with a thousand
/// watchers, and a single one would be contended.
const HISTOGRAMS: usize = 8;

/// Calls `write` under `load`, and counts the deliveries to the watchers. `write` gets a timestamp, and must end the
/// name of what it writes with `-` and that timestamp. Each watcher yields these names. Latency runs from a write's
/// scheduled start to its delivery.
///
/// # Errors
/// If a writer or a watcher panics.
pub async fn fan_out<W, R, S>(load: Load, watchers: Vec<S>, write: W) -> Result<Found, JoinError>
where
    W: Fn(u16, String) -> R + Send + Sync + 'static,
    R: Future<Output = Result<(), String>> + Send,
    S: Stream<Item = Result<String, String>> + Send + Unpin + 'static,
{
    let start = Instant::now();
    let (written, total) = watch::channel(None);
    let mut tasks = JoinSet::new();
    let results: [Arc<Mutex<Found>>; HISTOGRAMS] = Default::default();
    for (watcher, results) in watchers.into_iter().zip(results.iter().cycle()) {
        tasks.spawn(follow(watcher, start, total.clone(), Arc::clone(results)));
    }
    let write = Arc::new(write);
    let writes = load.run(move |caller, due| {
        let write = Arc::clone(&write);
        let stamp = due.duration_since(start).as_micros().to_string();
        async move { write(caller, stamp).await.map(|()| 1) }
    });
    let writes = writes.await?;
    written.send_replace(Some(writes.done));
    while tasks.join_next().await.transpose()?.is_some() {}
    let mut found = Found { took: start.elapsed(), errors: writes.errors, ..Found::default() };
    for results in results {
        found.merge(&results.lock());
    }
    Ok(found)
}

/// What wakes a watcher.
enum Step {
    /// A name, or the code of an error.
    Delivered(Result<String, String>),
    /// The number of writes is now known.
    WritesDone,
    Ended,
}

/// Runs one watcher until it has received every write.
async fn follow<S>(
    mut watcher: S,
    start: Instant,
    mut total: watch::Receiver<Option<u64>>,
    results: Arc<Mutex<Found>>,
) where
    S: Stream<Item = Result<String, String>> + Unpin,
{
    let note = |began, result| results.lock().note(began, result);
    let mut received = 0;
    loop {
        let known = *total.borrow_and_update();
        if known.is_some_and(|total| received >= total) {
            return;
        }
        let next = async {
            tokio::select! {
                // Handle events before the signal that all writes are done.
                biased;
                name = watcher.next() => name.map_or(Step::Ended, Step::Delivered),
                Ok(()) = total.changed(), if known.is_none() => Step::WritesDone,
            }
        };
        let next = match known {
            None => next.await,
            Some(_) => {
                timeout(IDLE_TIMEOUT, next).await.unwrap_or(Step::Delivered(Err("TOLD_NOTHING".to_owned())))
            }
        };
        match next {
            Step::WritesDone => {}
            Step::Delivered(Ok(name)) => {
                let micros = name.rsplit('-').next().and_then(|stamp| stamp.parse().ok());
                let began = micros.map(|micros| start + Duration::from_micros(micros));
                received += u64::from(began.is_some());
                note(began.unwrap_or(start), began.map(|_| 1).ok_or_else(|| "UNKNOWN_NAME".to_owned()));
            }
            Step::Delivered(Err(error)) => {
                note(start, Err(error));
                return;
            }
            Step::Ended => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::stream::BoxStream;
    use tokio::sync::broadcast;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn every_watcher_receives_every_write() {
        let (sender, _) = broadcast::channel(1_000);
        let watcher = || -> BoxStream<'static, Result<String, String>> {
            let events = futures::stream::unfold(sender.subscribe(), |mut events| async {
                let name = events.recv().await.ok()?;
                // Simulate a delivery delay.
                tokio::time::sleep(Duration::from_millis(30)).await;
                Some((Ok(name), events))
            });
            events.boxed()
        };
        let watchers = vec![watcher(), watcher(), watcher()];
        let load = Load { callers: 2, duration: Duration::from_secs(1), rate: Some(10) };
        let found = fan_out(load, watchers, move |_, stamp| {
            let sent = sender.send(format!("web-{stamp}")).map(drop).map_err(|error| error.to_string());
            async move { sent }
        });
        let found = found.await.unwrap();
        assert_eq!((found.done, found.latency.len()), (30, 30));
        assert!(found.errors.is_empty(), "{:?}", found.errors);
        assert!((30_000..32_000).contains(&found.latency.value_at_quantile(0.5)));
    }
}
