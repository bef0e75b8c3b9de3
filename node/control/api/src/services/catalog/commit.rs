//! Turns the files of a container into an image, for a fork, a stop or a drain.
//!
//! Its agent uploads the blobs through any node, and may do so only meanwhile. The state shows that time as an empty
//! upload whose id begins with a hash of the sandbox's id. It lapses by itself if this node dies.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_statemachine::{
    AgentId, BlobAction, CatalogAction, ClusterImage, ImageContent, LAYERS_SINCE, Label, Rejection, Sandbox,
    SandboxId, State, UPLOAD_LEASE,
};
use tonic::Status;
use uuid::Uuid;

use super::manifest::blobs_of;
use super::store_unavailable;
use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::{fault, rejected};

const RENEWAL: Duration = Duration::from_nanos(UPLOAD_LEASE.unsigned_abs() / 3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

fn mark_of(id: &SandboxId) -> u64 {
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, id.to_string().as_bytes());
    hash.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
}

/// Those of these agents that have been asked to commit a sandbox of a namespace.
pub(super) fn in_progress<'a>(
    state: &'a State,
    agents: impl Iterator<Item = &'a AgentId>,
    namespace: &'a Label,
) -> impl Iterator<Item = &'a AgentId> {
    let marks: Vec<_> = state.blob_uploads_in(namespace).map(|object| object.as_u64_pair().0).collect();
    agents.filter(move |agent| {
        let mut sandboxes = state.held_by(agent).map(|(sandbox, _)| sandbox).chain(state.layers_on(agent));
        sandboxes
            .any(|sandbox| sandbox.spec.name.namespace == *namespace && marks.contains(&mark_of(&sandbox.id)))
    })
}

/// Whether a sandbox's agent has been asked to commit it.
pub(in crate::services) fn is_committing(state: &State, sandbox: &Sandbox) -> bool {
    let mark = mark_of(&sandbox.id);
    state.blob_uploads_in(&sandbox.spec.name.namespace).any(|object| object.as_u64_pair().0 == mark)
}

/// The image of another namespace whose blobs a commit of this sandbox shares.
fn shared_base(state: &State, source: &Sandbox) -> Option<ClusterImage> {
    let root = source.spec.template.root_image().filter(|_| state.cluster_version() >= LAYERS_SINCE)?;
    if root.namespace == source.spec.name.namespace {
        return state.cluster_image(root)?.content.base.as_deref().cloned();
    }
    Some(root.clone())
}

/// The result of a commit.
pub(in crate::services) enum Committed {
    /// The committed image, which is not recorded yet.
    Image(Arc<ImageContent>),
    /// Why the agent no longer has the files.
    Lost(String),
}

impl Committed {
    pub(in crate::services) fn into_image(self, source: &Sandbox) -> Result<Arc<ImageContent>, Status> {
        match self {
            Self::Image(image) => Ok(image),
            Self::Lost(why) => Err(rejected(Rejection::FailedPrecondition(format!(
                "the files of {} are lost: {why}",
                source.spec.name
            )))),
        }
    }
}

impl Api {
    /// Rejects a commit task that none of these has asked for. It may have come through another node, like a caller's task.
    pub(in crate::services) async fn check_commit(
        &self,
        source: &Sandbox,
        call: &Call,
    ) -> Result<(), Status> {
        let state = self.read(None, call.deadline).await?.state;
        if is_committing(&state, source) {
            return Ok(());
        }
        Err(rejected(Rejection::FailedPrecondition("only ForkSandbox commits a container".to_owned())))
    }

    /// Fails if the store is down. The agent would retry for minutes, perhaps with the container frozen.
    async fn probe_store(&self, state: &State) -> Result<(), Status> {
        let store = self.blob_store(state).await?;
        let Some((url, cluster)) = state.volume_store().zip(state.cluster()) else { return Ok(()) };
        let probed = tokio::time::timeout(PROBE_TIMEOUT, store.require_marker(cluster.id, url)).await;
        let silent = |_| {
            store_unavailable(format_args!("the volume store has not responded within {PROBE_TIMEOUT:?}"))
        };
        probed.map_err(silent)?.map_err(store_unavailable)
    }

    /// Has a container's agent upload its files.
    pub(in crate::services) async fn commit(
        &self,
        source: &Sandbox,
        call: &Call,
    ) -> Result<Committed, Status> {
        let namespace = &source.spec.name.namespace;
        let state = self.read(None, call.deadline).await?.state;
        self.probe_store(&state).await?;
        let base = shared_base(&state, source);
        let shared = base.as_ref().map_or_default(|base| blobs_of(&state, base));
        let at_rest = source.readable_layer().filter(|_| source.status.held.is_empty());
        let task = if at_rest.is_some() || state.agent_keeps_layers(source) {
            Task::CommitLayer(v1::LayerCommitTask {
                layer_generation: at_rest.map_or(0, |layer| layer.generation),
                shared_blobs: shared.keys().map(ToString::to_string).collect(),
            })
        } else {
            Task::Commit(v1::CommitTask {})
        };
        // Holding a state forces copy-on-write.
        drop(state);
        let object = Uuid::from_u64_pair(mark_of(&source.id), Uuid::new_v4().as_u64_pair().1);
        let change = |action| self.change_catalog(&call.actor, namespace, CatalogAction::Blob(action));
        change(BlobAction::Reserve { object, bytes: 0, renew: false }).await?;
        let renewals = async {
            loop {
                tokio::time::sleep(RENEWAL).await;
                if let Err(status) = change(BlobAction::Reserve { object, bytes: 0, renew: true }).await {
                    return status;
                }
            }
        };
        let sandbox = v1::SandboxRef { sandbox_id: source.id.to_string(), ..v1::SandboxRef::default() };
        let result = tokio::select! {
            result = Box::pin(self.run_task(call, Some(sandbox), task)) => result,
            status = renewals => Err(status),
        };
        // After a failure, the upload lapses.
        let _ = change(BlobAction::Abort(object)).await;
        let result = result?;
        if !result.layer_lost.is_empty() {
            return Ok(Committed::Lost(result.layer_lost));
        }
        let digest =
            result.image_digest.parse().map_err(|_| fault("the agent reported an invalid digest"))?;
        let state = self.read(None, call.deadline).await?.state;
        self.image_content_on(&state, namespace, digest, base).await.map(Committed::Image)
    }
}
