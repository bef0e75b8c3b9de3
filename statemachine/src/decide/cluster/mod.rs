//! The cluster as a whole: its creation, its restore from a backup, and the agents that it takes over.

pub(super) mod backups;

use uuid::Uuid;

use crate::cluster::timeline::MIN_TIME_CORRECTION;
use crate::command::Request;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::rejection::Rejection;
use crate::version::CLUSTER_VERSION;

/// Rejects a request that uses a command or field which a cluster of this version does not have yet.
///
/// # Errors
/// [`Rejection::FailedPrecondition`].
pub fn check_cluster_version(request: &Request, version: u32) -> Result<(), Rejection> {
    // Only a cluster that is being upgraded pays for the check.
    let needed = if version < CLUSTER_VERSION { request.min_cluster_version() } else { 0 };
    if needed <= version {
        return Ok(());
    }
    Err(Rejection::FailedPrecondition(format!(
        "this request needs cluster version {needed}, and the cluster is at version {version}: upgrade every control \
         node (see `sandkeeper cluster status`), then try again"
    )))
}

impl Draft {
    fn push_cluster(&mut self, cause: &mut Cause, kind: EventKind, reason: String) {
        self.push(cause, Subject::default(), 0, kind, reason);
    }

    pub(super) fn create_cluster(&mut self, cause: &mut Cause, cluster_id: Uuid, cluster_version: u32) {
        if self.state().cluster().is_none() {
            self.push_cluster(
                cause,
                EventKind::ClusterCreated { cluster_id, cluster_version },
                String::new(),
            );
        }
    }

    /// The version never decreases, because the history may already use its features.
    pub(super) fn upgrade_cluster(&mut self, cause: &mut Cause, version: u32) -> Outcome {
        let current = self.state().cluster().map(|cluster| cluster.version);
        if current.is_some_and(|current| current < version) && version <= CLUSTER_VERSION {
            let reason = format!("every member can read version {version}");
            self.push_cluster(cause, EventKind::ClusterUpgraded { cluster_version: version }, reason);
        }
        Outcome::Done
    }

    pub(super) fn correct_time(&mut self, cause: &mut Cause, offset: i64) -> Outcome {
        let change = offset.saturating_sub(self.state().timeline().offset());
        if change.saturating_abs() >= MIN_TIME_CORRECTION {
            let seconds = (change as f64 / 1e9).abs();
            let direction = if change > 0 { "ahead of" } else { "behind" };
            let reason = format!("most voters' clocks were {seconds:.0} s {direction} the cluster's time");
            self.push_cluster(cause, EventKind::TimeCorrected { offset }, reason);
        }
        Outcome::Done
    }

    /// Issued only by the restore tool, before any node runs on the state.
    pub(super) fn restore_cluster(
        &mut self,
        cause: &mut Cause,
        cluster_id: Uuid,
    ) -> Result<Outcome, Rejection> {
        let Some(cluster) = self.state().cluster() else {
            return Err(Rejection::FailedPrecondition(
                "the backup is empty: it contains no cluster".to_owned(),
            ));
        };
        let reason =
            format!("from a backup of cluster {} at revision {}", cluster.id, self.state().revision());
        self.push_cluster(cause, EventKind::ClusterRestored { cluster_id }, reason);
        Ok(Outcome::Done)
    }

    pub(super) fn confirm_restore(&mut self, cause: &mut Cause) -> Result<Outcome, Rejection> {
        if self.state().cluster().is_none_or(|cluster| cluster.restored.is_none()) {
            let text = "this cluster was not restored from a backup, so there is nothing to confirm";
            return Err(Rejection::FailedPrecondition(text.to_owned()));
        }
        if self.state().unconfirmed_restore().is_some() {
            self.push_cluster(cause, EventKind::RestoreConfirmed, String::new());
        }
        Ok(Outcome::Done)
    }

    /// Takes over the agents of the cluster `from`. None: the cluster that the backup came from.
    pub(super) fn rehome_agents(
        &mut self,
        cause: &mut Cause,
        from: Option<Uuid>,
    ) -> Result<Outcome, Rejection> {
        let cluster = self.state().cluster();
        let restored_from = cluster.and_then(|cluster| cluster.restored).map(|restored| restored.from);
        let Some(from) = from.or(restored_from) else {
            let text = "this cluster was not restored from a backup, so it has no agents to take over";
            return Err(Rejection::FailedPrecondition(text.to_owned()));
        };
        if cluster.is_some_and(|cluster| cluster.id == from) {
            return Err(Rejection::invalid(
                "from_cluster_id",
                "is the id of this cluster; its agents already belong to it",
            ));
        }
        // No unmanaged sandbox is terminated until the restore is confirmed.
        if restored_from != Some(from) && self.state().unconfirmed_restore().is_none() {
            return Err(Rejection::FailedPrecondition(format!(
                "this cluster was not restored from a backup of cluster {from}, so it would terminate that cluster's \
                 sandboxes as orphans; terminate them in that cluster and start each agent with a new --data-dir"
            )));
        }
        if cluster.is_none_or(|cluster| cluster.predecessor != Some(from)) {
            self.push_cluster(cause, EventKind::AgentsRehomed { from }, String::new());
        }
        Ok(Outcome::Done)
    }
}
