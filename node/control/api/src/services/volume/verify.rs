//! `VerifyVolumes` and `AdoptVolumes`, which read the volume store on the responding node.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use sandkeeper_control_leader::volume_store::{Failure, Finding, Inspector, inherited_blobs, is_search_due};
use sandkeeper_control_wire::stored;
use sandkeeper_proto::Reason;
use sandkeeper_proto::v1::{self, CheckpointHealth};
use sandkeeper_statemachine::{
    Actor, BlobDigest, ImageName, Label, REPAIRS_SINCE, Reference, Rejection, State, Volume, VolumeCommand,
};
use sandkeeper_store::{Progress, is_stored_by};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval, sleep, timeout_at};
use tonic::Status;
use uuid::Uuid;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::volume::inherited_from;
use crate::services::convert::volume::request::to_verify;
use crate::services::status::{Problem, rejected};

/// The most of these calls that one node serves at a time.
pub(in crate::services) const MAX_CALLS: usize = 4;
/// The time between two messages of a stream.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The most results in one message.
const MAX_RESULTS: usize = 1_000;
/// A wait for repairs ends when no agent has reported work on them for this long.
const IDLE_FOR: Duration = Duration::from_secs(10);
const POLL: Duration = Duration::from_millis(100);
/// How long the checkpoint of an unpinned volume may wait for the store.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an adoption waits for the leader's search of the store.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The most images that the result for a blob names.
const NAMED_IMAGES: usize = 10;

pub(in crate::services) type ResultStream = BoxStream<'static, Result<v1::VolumeResults, Status>>;

/// What a running call has yet to send. It has at most one result for each volume, snapshot and blob.
#[derive(Default)]
struct Report {
    results: Mutex<Vec<v1::VolumeResult>>,
    progress: Progress,
}

/// The references to checkpoints that another cluster stores.
pub(in crate::services) fn inherited(state: &State) -> impl Iterator<Item = Reference<'_>> {
    let cluster = state.cluster().map_or_default(|cluster| cluster.id);
    state.references().filter(move |found| !is_stored_by(cluster, &found.checkpoint.name))
}

fn store_problem(error: &Failure) -> Status {
    Problem::new(Reason::StoreCheckFailed, format!("cannot check the volume store: {error}")).status()
}

/// Fails unless the cluster has a store and, if the call `records` anything, the version for that.
fn require_support(state: &State, records: bool) -> Result<(), Status> {
    state.volume_store().ok_or_else(|| rejected(Rejection::NoVolumeStore))?;
    if records && state.cluster_version() < REPAIRS_SINCE {
        let text = format!("this needs cluster version {REPAIRS_SINCE}; upgrade all control nodes");
        return Err(rejected(Rejection::FailedPrecondition(text)));
    }
    Ok(())
}

/// Waits until the leader has salvaged the checkpoints that are newer than the backup, because they need copies too.
async fn until_searched(state: &State) -> Result<(), Status> {
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    while is_search_due(state).await.map_err(|error| store_problem(&error))? {
        if Instant::now() >= deadline {
            let text = "the leader is still searching the old cluster's objects for checkpoints that are newer than \
                the backup; keep those objects and try again, and if this lasts, see the leader's log";
            return Err(rejected(Rejection::FailedPrecondition(text.to_owned())));
        }
        sleep(POLL).await;
    }
    Ok(())
}

fn encode(finding: Finding) -> v1::VolumeResult {
    let (health, damage) = match finding {
        Finding::NoCheckpoint => (CheckpointHealth::NoCheckpoint, String::new()),
        Finding::Whole => (CheckpointHealth::Ok, String::new()),
        Finding::Damaged(reason) => (CheckpointHealth::Damaged, reason),
        Finding::Repaired(reason) => (CheckpointHealth::Repaired, reason),
    };
    v1::VolumeResult { health: health.into(), damage, ..v1::VolumeResult::default() }
}

impl Api {
    pub(in crate::services) async fn stream_verification(
        &self,
        wire: v1::VerifyVolumesRequest,
        call: Call,
    ) -> Result<ResultStream, Status> {
        let state = self.read(None, call.deadline).await?.state.without_requests();
        let ids = to_verify(&wire, &state).map_err(rejected)?;
        require_support(&state, wire.repair)?;
        let blobs = if wire.all { state.blobs().count() } else { 0 };
        self.stream_results(ids.len() + blobs, move |api, report| {
            async move { api.verify_all(&wire, wire.repair.then_some(call.actor), &state, ids, report).await }
                .boxed()
        })
    }

    pub(in crate::services) async fn stream_adoption(&self, call: Call) -> Result<ResultStream, Status> {
        let state = self.read(None, call.deadline).await?.state.without_requests();
        require_support(&state, true)?;
        until_searched(&state).await?;
        let state = self.read(None, call.deadline).await?.state.without_requests();
        let ids: Vec<_> = inherited(&state).map(|found| found.id).collect();
        self.stream_results(ids.len() + inherited_blobs(&state).count(), move |api, report| {
            async move { api.adopt_all(call.actor, &state, ids, report).await }.boxed()
        })
    }

    /// Runs `work` until it ends, the caller leaves or the node stops, and streams its report.
    fn stream_results(
        &self,
        total: usize,
        work: impl for<'a> FnOnce(&'a Self, &'a Report) -> BoxFuture<'a, Result<(), Failure>> + Send + 'static,
    ) -> Result<ResultStream, Status> {
        let permit = self.inner.store_readers.clone().try_acquire_owned().map_err(|_| {
            let text =
                format!("this node already runs {MAX_CALLS} checks of the volume store; wait for one to end");
            Problem::new(Reason::TooManyStoreChecks, text).status()
        })?;
        let api = self.clone();
        let (sender, mut receiver) = mpsc::channel(1);
        self.inner.tasks.spawn(async move {
            let _permit = permit;
            let report = Report::default();
            let flush = || async {
                let results = std::mem::take(&mut *report.results.lock());
                // Without results, an empty message still reports the progress.
                for results in results.chunks(MAX_RESULTS).chain(results.is_empty().then_some(&[][..])) {
                    let results = results.to_vec();
                    let read_bytes = report.progress.done();
                    sender
                        .send(Ok(v1::VolumeResults { results, total: total as u64, read_bytes }))
                        .await
                        .ok()?;
                }
                Some(())
            };
            let mut work = Box::pin(api.unless_cut_off(work(&api, &report)));
            let mut ticks = interval(REPORT_INTERVAL);
            let relay = async {
                let ended = loop {
                    tokio::select! {
                        ended = &mut work => break ended,
                        _ = ticks.tick() => flush().await?,
                    }
                };
                flush().await?;
                let status = ended.and_then(|done| done.map_err(|error| store_problem(&error))).err()?;
                sender.send(Err(status)).await.ok()
            };
            if api.parts().stop.run_until_cancelled(relay).await.is_none() {
                let _ = sender.try_send(Err(crate::services::status::shutting_down()));
            }
        });
        Ok(futures::stream::poll_fn(move |context| receiver.poll_recv(context)).boxed())
    }

    async fn inspector(
        &self,
        recorder: Option<Actor>,
        reads_data: bool,
        progress: &Progress,
    ) -> Result<Inspector, Failure> {
        Inspector::open(&self.parts().raft, &self.parts().commands, recorder, move |_| reads_data, progress)
            .await
    }

    async fn verify_all(
        &self,
        wire: &v1::VerifyVolumesRequest,
        recorder: Option<Actor>,
        state: &State,
        ids: Vec<Uuid>,
        report: &Report,
    ) -> Result<(), Failure> {
        let mut inspector = self.inspector(recorder, wire.read_data, &report.progress).await?;
        if wire.all {
            inspector.list(state).await?;
        }
        let mut damaged = Vec::new();
        for id in ids {
            match inspector.inspect(id).await? {
                Finding::Damaged(reason) if wire.repair => damaged.push((id, reason)),
                finding => report.results.lock().push(self.volume_result(state, id, finding)),
            }
        }
        let blobs: Vec<_> = if wire.all { state.blobs().collect() } else { Vec::new() };
        for (namespace, blob) in blobs {
            let finding = inspector.inspect_blob(namespace, blob.digest, wire.read_data).await?;
            report.results.lock().push(self.blob_result(namespace, blob.digest, finding));
        }
        // Repairs are awaited last, so that agents work on them while the rest is inspected.
        let mut idle_since = Instant::now();
        for (id, reason) in damaged {
            let result = match self.until_repaired(id, &mut idle_since).await {
                Ok(()) => self.volume_result(state, id, Finding::Repaired(reason)),
                Err(repair_error) => v1::VolumeResult {
                    repair_error,
                    ..self.volume_result(state, id, Finding::Damaged(reason))
                },
            };
            report.results.lock().push(result);
        }
        Ok(())
    }

    async fn adopt_all(
        &self,
        actor: Actor,
        state: &State,
        ids: Vec<Uuid>,
        report: &Report,
    ) -> Result<(), Failure> {
        let inspector = self.inspector(Some(actor), false, &report.progress).await?;
        let replica = self.parts().raft.replica();
        let cluster = state.cluster().map_or_default(|cluster| cluster.id);
        let foreign = |id| {
            let checkpoint =
                replica.look(|view| view.state.reference(&id).map(|found| stored(found.checkpoint)));
            checkpoint.filter(|checkpoint| !is_stored_by(cluster, &checkpoint.name))
        };
        for id in ids {
            let mut finding = Finding::Whole;
            // A command changes a limited number of the references to a checkpoint.
            while let Some(checkpoint) = foreign(id).filter(|_| finding == Finding::Whole) {
                match inspector.store().adopt(&checkpoint, cluster, &report.progress).await {
                    Ok(copy) => {
                        inspector
                            .record(VolumeCommand::AdoptCheckpoint {
                                checkpoint: checkpoint.name,
                                copy: copy.name,
                            })
                            .await?;
                    }
                    Err(error) if error.is_damage() => finding = Finding::Damaged(error.to_string()),
                    Err(error) => return Err(error.into()),
                }
            }
            report.results.lock().push(self.volume_result(state, id, finding));
        }
        let blobs: Vec<_> = inherited_blobs(state).collect();
        for (namespace, digest) in blobs {
            let finding = inspector.adopt_blob(&namespace, digest).await?;
            report.results.lock().push(self.blob_result(&namespace, digest, finding));
        }
        Ok(())
    }

    fn blob_result(&self, namespace: &Label, digest: BlobDigest, finding: Finding) -> v1::VolumeResult {
        let state = self.parts().raft.replica().state();
        let mut result = encode(finding);
        if !result.damage.is_empty() {
            let shared = state.shared_images().filter(|image| image.namespace == namespace);
            let all = state.images_after(namespace, ImageName::default()).chain(shared);
            let broken = all.filter(|image| image.content.blobs.binary_search(&digest).is_ok());
            result.images =
                broken.filter_map(|image| image.name).take(NAMED_IMAGES).map(ToString::to_string).collect();
        }
        let own = state.cluster().map(|cluster| cluster.id);
        let blob = state.blob(namespace, digest);
        let foreign = blob.map(|blob| blob.cluster).filter(|cluster| Some(*cluster) != own);
        v1::VolumeResult {
            namespace: namespace.to_string(),
            name: digest.to_string(),
            is_blob: true,
            inherited_from: foreign.map_or_default(|cluster| cluster.to_string()),
            ..result
        }
    }

    /// The result for a volume or snapshot that exists in `named_in`.
    fn volume_result(&self, named_in: &State, id: Uuid, finding: Finding) -> v1::VolumeResult {
        let snapshot =
            named_in.volume_snapshot(&id).map(|found| (&found.name.namespace, found.name.name.to_string()));
        let volume = named_in.volume(&id).map(|found| (&found.name.namespace, found.name.short()));
        let is_snapshot = snapshot.is_some();
        let (namespace, name) =
            snapshot.or(volume).map_or_default(|(namespace, name)| (namespace.to_string(), name));
        let state = self.parts().raft.replica().state();
        let inherited_from = inherited_from(state.reference(&id).map(|found| found.checkpoint), &state);
        v1::VolumeResult { namespace, name, is_snapshot, inherited_from, ..encode(finding) }
    }

    /// Waits for as long as an agent works on the damage of a volume or snapshot. Returns why none has repaired it.
    async fn until_repaired(&self, id: Uuid, idle_since: &mut Instant) -> Result<(), String> {
        loop {
            let state = self.parts().raft.replica().state();
            let Some(damage) = state.reference(&id).and_then(|found| found.damage) else { return Ok(()) };
            let sessions = self.parts().sessions.all();
            let activities = sessions.iter().filter_map(|session| session.volumes.get(damage.repair));
            let activities = activities.chain(state.volume(&id).map(|volume| self.activity_of(volume)));
            let errors: Vec<_> = activities.filter_map(|activity| Some(activity.transfer?.error)).collect();
            if errors.iter().any(String::is_empty) {
                *idle_since = Instant::now();
            } else if idle_since.elapsed() >= IDLE_FOR {
                return Err(match errors.first() {
                    Some(error) => format!("the agents' copies do not suffice: {error}"),
                    None => "no connected agent has a copy".to_owned(),
                });
            }
            sleep(POLL).await;
        }
    }

    /// Fails if the head of an unpinned volume is damaged, and no agent repairs it. A store that cannot be checked now
    /// is no error, because the head was recorded.
    pub(in crate::services) async fn require_stored(
        &self,
        volume: &Volume,
        deadline: Instant,
    ) -> Result<(), Status> {
        let is_recordable =
            self.parts().raft.replica().look(|view| view.state.cluster_version() >= REPAIRS_SINCE);
        let check = async {
            self.inspector(Some(Actor::Leader), false, &Progress::default()).await?.inspect(volume.id).await
        };
        let reason = match &volume.damage {
            Some(damage) => damage.reason.clone(),
            None if volume.head.is_none() || !is_recordable => return Ok(()),
            None => match timeout_at(deadline.min(Instant::now() + CHECK_TIMEOUT), check).await {
                Ok(Ok(Finding::Damaged(reason))) => reason,
                _ => return Ok(()),
            },
        };
        let repaired = timeout_at(deadline, self.until_repaired(volume.id, &mut Instant::now())).await;
        repaired.unwrap_or_else(|_| Err("its repair has not finished yet".to_owned())).map_err(|why| {
            let text = format!("the checkpoint of volume {} is damaged: {reason}; {why}", volume.name);
            Problem::new(Reason::CheckpointDamaged, text).with("volume", &volume.name).status()
        })
    }
}
