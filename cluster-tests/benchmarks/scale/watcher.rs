//! Counts the events of some types on each agent.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::ensure;
use sandkeeper_client::{Client, v1};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

/// How long a watch may take to catch up.
const TIMEOUT: Duration = Duration::from_mins(5);

/// A watch that is read in the background.
pub struct Watcher {
    client: Client,
    progress: watch::Receiver<Progress>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct Progress {
    revision: u64,
    error: Option<String>,
    /// The number of events by type and agent.
    counts: BTreeMap<v1::EventType, BTreeMap<String, u64>>,
}

impl Progress {
    fn add(&mut self, message: v1::WatchEventsResponse) {
        self.revision = message.revision;
        for event in message.events {
            *self.counts.entry(event.r#type()).or_default().entry(event.agent_id).or_default() += 1;
        }
    }
}

impl Watcher {
    /// Starts after the current revision. An empty namespace means all.
    pub async fn start(client: &Client, namespace: &str, types: &[v1::EventType]) -> anyhow::Result<Self> {
        let revision = client.revision().await?;
        let filter = v1::EventFilter {
            namespace: namespace.to_owned(),
            types: types.iter().map(|kind| (*kind).into()).collect(),
            ..Default::default()
        };
        let mut watch = client.watch(revision + 1, filter);
        let (sender, progress) = watch::channel(Progress { revision, ..Progress::default() });
        let task = tokio::spawn(async move {
            loop {
                match watch.next().await {
                    Ok(message) => sender.send_modify(|progress| progress.add(message)),
                    Err(error) => {
                        return sender.send_modify(|progress| progress.error = Some(error.to_string()));
                    }
                }
            }
        });
        Ok(Self { client: client.clone(), progress, _task: AbortOnDropHandle::new(task) })
    }

    /// The number of events of this type until now, on each agent that has any.
    pub async fn counts(&self, kind: v1::EventType) -> anyhow::Result<BTreeMap<String, u64>> {
        let revision = self.client.revision().await?;
        let mut progress = self.progress.clone();
        let reached = progress.wait_for(|progress| progress.revision >= revision || progress.error.is_some());
        let progress = tokio::time::timeout(TIMEOUT, reached).await??;
        ensure!(
            progress.error.is_none(),
            "the watch failed: {}",
            progress.error.as_deref().unwrap_or_default()
        );
        Ok(progress.counts.get(&kind).cloned().unwrap_or_default())
    }
}
