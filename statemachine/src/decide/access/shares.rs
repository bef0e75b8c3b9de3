//! Keeps the users of one namespace from filling a table that all namespaces share.

use crate::command::Command;
use crate::draft::Draft;
use crate::limits::{
    MAX_BATCH_CREATES, MAX_KEPT_BYTES, MAX_READY_SNAPSHOTS, MAX_STREAM_CLIENTS, MAX_WAITING,
    MAX_WAITING_SHAPES,
};
use crate::rejection::Rejection;
use crate::spec::SandboxSpec;
use crate::spec::shared_spec::Shape;
use crate::state::Phase;
use crate::values::ids::Label;
use crate::version::REQUEST_BYTES_SINCE;
use crate::volume::VolumeCommand;

const STREAM_CLIENT_SHARE: usize = MAX_STREAM_CLIENTS / 10;
const READY_SNAPSHOT_SHARE: usize = MAX_READY_SNAPSHOTS / 8;

impl Draft {
    /// Rejects a user's addition to a table if the namespace already holds more than would be left for others. An
    /// eighth of the table is reserved for operators. `total` includes the addition, and `own` does not.
    pub(in crate::decide) fn check_share(
        &self,
        what: &str,
        total: u64,
        limit: u64,
        own: impl FnOnce(&Label) -> u64,
    ) -> Result<(), Rejection> {
        let Some(namespace) = self.principal.as_ref().and_then(|user| user.namespace.as_ref()) else {
            return Ok(());
        };
        let shared = limit - limit / 8;
        if total <= shared / 2 {
            return Ok(());
        }
        let own = own(namespace);
        if total + own <= shared {
            return Ok(());
        }
        let why = format!(
            "it has its share ({own}) of the cluster's fixed limit of {limit} {what}; remove some, or try again later"
        );
        Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
    }

    /// Checks that the specs of all sandboxes may grow by `more` bytes.
    pub(in crate::decide) fn check_kept_bytes(&self, more: u64) -> Result<(), Rejection> {
        let total = self.state().kept_bytes + more;
        if total > MAX_KEPT_BYTES {
            return Err(Rejection::TooMuchKept);
        }
        let own = |namespace: &Label| self.state().usage(namespace).kept_bytes;
        self.check_share("bytes of sandbox specs", total, MAX_KEPT_BYTES, own)
    }

    /// Whether a sandbox that has waited for its quota may join a queue for capacity. Its creator is no longer known, so the
    /// share of a user applies.
    pub(in crate::decide) fn has_queue_for(&self, spec: &SandboxSpec) -> bool {
        let state = self.state();
        let shared = MAX_WAITING_SHAPES - MAX_WAITING_SHAPES / 8;
        state.queue_count() < shared / 2
            || state.queued_alike(&state.shape_of(spec)) > 0
            || state.queue_count() + state.queues_with(&spec.name.namespace) < shared
    }

    /// Checks that one more sandbox may wait for capacity.
    pub(in crate::decide) fn check_queue(&self, shape: &Shape) -> Result<(), Rejection> {
        let state = self.state();
        let is_new_shape = state.queued_alike(shape) == 0;
        let waiting = state.count_in(Phase::Pending) + 1;
        let shapes = state.queue_count() as u64 + 1;
        if waiting > MAX_WAITING as u64 || (is_new_shape && shapes > MAX_WAITING_SHAPES as u64) {
            return Err(Rejection::QueueFull);
        }
        let own = |namespace: &Label| state.usage(namespace).waiting;
        self.check_share("sandboxes that wait for capacity", waiting, MAX_WAITING as u64, own)?;
        if !is_new_shape {
            return Ok(());
        }
        let own = |namespace: &Label| state.queues_with(namespace) as u64;
        self.check_share("distinct shapes that wait for capacity", shapes, MAX_WAITING_SHAPES as u64, own)
    }

    /// Rejects a user's new command if the namespace has used up its share.
    pub(in crate::decide) fn check_shares(
        &self,
        command: &Command,
        is_remembered: bool,
    ) -> Result<(), Rejection> {
        let Some(namespace) = self.principal.as_ref().and_then(|user| user.namespace.as_ref()) else {
            return Ok(());
        };
        let state = self.state();
        let exceeded = |share: usize, what: &str, advice: &str| {
            let why = format!("it has its share of {share} {what}; {advice}");
            Err(Rejection::QuotaExceeded { namespace: namespace.clone(), why })
        };
        match command {
            Command::OpenStream { stream, .. }
                if state.stream_client(stream).is_none()
                    && state.stream_answers_in(namespace).count() >= STREAM_CLIENT_SHARE =>
            {
                return exceeded(
                    STREAM_CLIENT_SHARE,
                    "stream clients",
                    "reuse client ids, or try again later",
                );
            }
            Command::Volume(command)
                if let VolumeCommand::CreateSnapshot { name, ready: Some(1..), .. } = &**command =>
            {
                let own = state.ready_snapshots().filter(|other| other.name.namespace == *namespace);
                if own.filter(|other| other.name.name != *name).count() >= READY_SNAPSHOT_SHARE {
                    return exceeded(READY_SNAPSHOT_SHARE, "snapshots with ready clones", "delete some");
                }
            }
            _ => {}
        }
        // A namespace may exceed its share of the requests while the table has plenty of space.
        let (used, limit) = state.request_table_usage();
        let threshold = if command.is_release() { limit / 4 * 3 } else { limit / 2 };
        if !is_remembered || used < threshold {
            return Ok(());
        }
        let (own, what) = if state.cluster_version() < REQUEST_BYTES_SINCE {
            // A batch's record counts for each of its sandboxes, so assume that the others are full batches too.
            let weight = if matches!(command, Command::CreateSandboxes(_)) { MAX_BATCH_CREATES } else { 1 };
            let responses: usize = state.stream_answers_in(namespace).sum();
            (state.requests.len_in(namespace) * weight + responses, "retained request ids")
        } else {
            (state.request_bytes_in(namespace), "bytes of retained request ids")
        };
        if own >= limit / 10 {
            return exceeded(limit / 10, what, "try again when some have expired");
        }
        Ok(())
    }
}
