//! `ClusterService`: the control nodes themselves.

pub(super) mod backup;
mod keys;
mod protection;
mod restore;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use sandkeeper_control_consensus::history::Digests;
use sandkeeper_control_consensus::raft::digests::NoDigests;
use sandkeeper_control_consensus::raft::node::{NodeStatus, Role};
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_control_leader::volume_store::inherited_blobs;
use sandkeeper_proto::v1::cluster_service_server::ClusterService;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{BackupChange, Command, Revision, State};
use sandkeeper_transport::address::Address;
use tokio::time::{Instant, sleep};
use tonic::{Request, Response, Status};

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::{backups, cluster as convert, invalid};
use super::scope::Scope;
use super::status::{Problem, RpcResult, membership, rejected, unavailable};
use super::volume::verify::inherited;
use crate::access::audit;

/// A membership change waits for the new node to catch up.
const ADMIN_DEADLINE: Duration = Duration::from_mins(2);
/// A snapshot of a million sandboxes takes half a minute, and a backup may have to wait for the one before.
const SNAPSHOT_DEADLINE: Duration = Duration::from_mins(15);
/// The interval between checks for a finished snapshot. openraft sends no notification.
const SNAPSHOT_POLL: Duration = Duration::from_millis(50);
/// One comparison of the digests; a node that is far behind may need the next one.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(5);
/// A member that sends nothing for this long is left out of a comparison.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A leader whose health check fails has lost its quorum if no majority has responded for this long.
const QUORUM_SILENCE: Duration = Duration::from_secs(1);
/// The maximum number of comparisons. Each retries at a new revision if a node no longer has the last one's
/// digests.
const COMPARISONS: usize = 8;
/// The most agents without a certificate that a status names.
const NAMED_AGENTS: usize = 10;

impl Api {
    /// Whether the cluster is secured. A new node with certificates refuses plain text even if it has joined an open
    /// cluster, which does not make that cluster secured.
    pub(super) fn is_secured(&self) -> bool {
        let raft = &self.parts().raft;
        let recorded = raft.replica().look(|view| view.state.cluster().map(|_| view.state.is_secured()));
        recorded.unwrap_or_else(|| raft.security().is_secured())
    }

    fn backup_status(&self, state: &State) -> Option<v1::BackupStatus> {
        let parts = self.parts();
        backups::status(
            state,
            parts.backups.as_ref(),
            parts.raft.security().listens_beyond_loopback(),
            state.now(wall()),
        )
    }

    /// How far the cluster's time is ahead of the voters' clocks, in seconds, if this node leads.
    fn time_error(&self, status: &NodeStatus) -> Option<f64> {
        let parts = self.parts();
        let is_measured = status.role == Role::Leader && !parts.clocks.skews(status.term).is_empty();
        is_measured.then(|| parts.metrics.time_error_seconds.get())
    }

    fn members(&self) -> Vec<v1::Member> {
        self.members_of(&self.node_status())
    }

    /// This node's status. Raft keeps a leader without a majority in its role, but the status then names no leader.
    fn node_status(&self) -> NodeStatus {
        let mut status = self.parts().raft.status();
        // The health check lags behind an election, so it does not decide alone.
        let unheard = status.quorum_heard.is_none_or(|ago| ago > QUORUM_SILENCE);
        if status.role == Role::Leader && unheard && !*self.inner.serves.borrow() {
            status.leader = None;
        }
        status
    }

    fn members_of(&self, status: &NodeStatus) -> Vec<v1::Member> {
        let leads = status.role == Role::Leader;
        let skews = if leads { self.parts().clocks.skews(status.term) } else { BTreeMap::new() };
        status.members.iter().map(|member| convert::member(member, status, &skews)).collect()
    }

    /// Takes a snapshot that contains everything applied so far.
    pub async fn snapshot(&self, deadline: Instant) -> Result<u64, Status> {
        let raft = &self.parts().raft;
        let wanted = raft.status().applied.map(|id| id.index());
        raft.trigger_snapshot().await.map_err(|error| membership(&error))?;
        loop {
            let reached = raft.status().snapshot.map(|id| id.index());
            if reached.is_some() && reached >= wanted {
                return Ok(reached.unwrap_or(0));
            }
            if Instant::now() >= deadline {
                let text = "the snapshot is still being written";
                return Err(Problem::new(Reason::SnapshotNotReady, text).status());
            }
            sleep(SNAPSHOT_POLL).await;
            // A snapshot that was already in progress may be too old, and openraft ignores triggers meanwhile.
            if raft.lacks_snapshot(wanted) {
                raft.trigger_snapshot().await.map_err(|error| membership(&error))?;
            }
        }
    }

    /// Asks all members for their digests at one revision, and returns whether another revision is worth trying.
    async fn compare_digests(
        &self,
        revision: Revision,
        deadline: Instant,
    ) -> (Vec<v1::verify_response::Node>, bool) {
        let status = self.parts().raft.status();
        let responses = join_all(status.members.iter().map(|member| async {
            let raft = &self.parts().raft;
            let digests = if member.node_id == status.node_id {
                raft.own_digests(revision, deadline).await
            } else {
                let id = member.node_id;
                let address = &member.member.peer_address;
                // Revision 0 asks for the current digests, so even a member that lags behind responds at once.
                let alive = raft.digests_of(id, address, 0, Instant::now() + RESPONSE_TIMEOUT);
                tokio::select! {
                    digests = raft.digests_of(id, address, revision, deadline) => digests,
                    Err(why) = alive => Err(why),
                }
            };
            (member.member.name.clone(), digests)
        }))
        .await;
        let forgotten =
            responses.iter().any(|(_, response)| matches!(response, Err(NoDigests::Forgotten(_))));
        let node = |(name, response): (String, Result<Digests, NoDigests>)| convert::digests(name, response);
        (responses.into_iter().map(node).collect(), forgotten)
    }
}

/// Whether all nodes responded, at this revision, with the same digests.
fn identical(nodes: &[v1::verify_response::Node], revision: Revision) -> bool {
    let digests = |node: &v1::verify_response::Node| (node.history_digest.clone(), node.state_digest.clone());
    let first = nodes.first().map(digests);
    let same = |node: &v1::verify_response::Node| {
        node.error.is_empty() && node.revision == revision && Some(digests(node)) == first
    };
    !nodes.is_empty() && nodes.iter().all(same)
}

/// Whether two nodes have different digests, which no retry can change.
fn differ(nodes: &[v1::verify_response::Node]) -> bool {
    let mut responding = nodes.iter().filter(|node| node.error.is_empty());
    let Some(first) = responding.next() else { return false };
    responding.any(|node| {
        node.revision == first.revision
            && (node.history_digest != first.history_digest || node.state_digest != first.state_digest)
    })
}

#[sandkeeper_macros::service]
impl ClusterService for Api {
    type BackupStream = backup::BackupStream;

    async fn backup(&self, request: Request<v1::BackupRequest>) -> RpcResult<Self::BackupStream> {
        let call = Call::from_request(&request, SNAPSHOT_DEADLINE)?;
        self.stream_backup(call).await.map(Response::new)
    }

    async fn set_backup_schedule(
        &self,
        request: Request<v1::SetBackupScheduleRequest>,
    ) -> RpcResult<v1::SetBackupScheduleResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let settings = request.get_ref().schedule.as_ref().map(backups::settings).transpose();
        let change = BackupChange::Scheduled(settings.map_err(rejected)?);
        self.submit_idempotent(Command::Backup(Box::new(change)), &call).await?;
        let read = self.read(None, call.deadline).await?;
        Ok(Response::new(v1::SetBackupScheduleResponse {
            header: Some(self.header(&read)),
            backups: self.backup_status(&read.state),
        }))
    }

    async fn get_protection(
        &self,
        request: Request<v1::GetProtectionRequest>,
    ) -> RpcResult<v1::GetProtectionResponse> {
        self.protection(&Call::from_request(&request, DEFAULT_DEADLINE)?).await.map(Response::new)
    }

    async fn set_protection(
        &self,
        request: Request<v1::SetProtectionRequest>,
    ) -> RpcResult<v1::SetProtectionResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.apply_protection(&call, request.into_inner()).await.map(Response::new)
    }

    async fn install_keys(
        &self,
        request: Request<v1::InstallKeysRequest>,
    ) -> RpcResult<v1::InstallKeysResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        Box::pin(self.install_rotated_keys(&call, request.into_inner())).await?;
        Ok(Response::new(v1::InstallKeysResponse {}))
    }

    async fn confirm_restore(
        &self,
        request: Request<v1::ConfirmRestoreRequest>,
    ) -> RpcResult<v1::ConfirmRestoreResponse> {
        let call = Call::from_request(&request, ADMIN_DEADLINE)?;
        self.unless_stopped(Box::pin(self.correct_and_confirm(request.get_ref().mode, &call)))
            .await?
            .map(Response::new)
    }

    async fn review_restore(
        &self,
        request: Request<v1::ReviewRestoreRequest>,
    ) -> RpcResult<v1::ReviewRestoreResponse> {
        let call = Call::from_request(&request, ADMIN_DEADLINE)?;
        self.unless_stopped(Box::pin(self.review_findings(request.get_ref().mode, &call)))
            .await?
            .map(Response::new)
    }

    async fn get_status(&self, request: Request<v1::GetStatusRequest>) -> RpcResult<v1::GetStatusResponse> {
        let scope = Scope::from_request(&request);
        let parts = self.parts();
        let status = self.node_status();
        let leader = status.members.iter().find(|member| Some(member.node_id) == status.leader);
        let index = |id: Option<sandkeeper_control_log::raft_types::LogId>| id.map_or(0, |id| id.index());
        let cluster = parts.raft.replica().state().cluster();
        let version = cluster.map_or(0, |cluster| cluster.version.into());
        let usage = parts.raft.disk_space().room();
        let security = parts.raft.security();
        let secured = self.is_secured();
        let predecessor = cluster.and_then(|cluster| cluster.predecessor);
        let uncertified = self.parts().sessions.uncertified();
        let mut members = self.members_of(&status);
        for (member, known) in members.iter_mut().zip(&status.members) {
            member.round_trip_seconds = known.round_trip.map(|time| time.as_secs_f64());
        }
        Ok(Response::new(scope.status(v1::GetStatusResponse {
            header: Some(self.header_at(status.digests.revision, false)),
            cluster_id: status.cluster_id.clone().unwrap_or_default(),
            node_id: status.node_id.to_string(),
            version: sandkeeper_proto::PRODUCT_VERSION.to_owned(),
            state: convert::state_name(&status, parts.stop.is_cancelled()).to_owned(),
            term: status.term,
            leader: leader.map_or_default(|member| member.member.name.clone()),
            leader_address: leader.map_or_default(|member| member.member.api_address.clone()),
            last_log_index: status.last_log_index.unwrap_or(0),
            applied_index: index(status.applied),
            snapshot_index: index(status.snapshot),
            purged_index: index(status.purged),
            oldest_revision: status.oldest_revision,
            history_digest: status.digests.history.to_string(),
            state_digest: status.digests.state.to_string(),
            cluster_version: version,
            reads_cluster_version: parts.raft.local().reads_version.into(),
            members,
            ready: Some(*self.inner.serves.borrow()),
            time_error_seconds: self.time_error(&status),
            delay_warning: parts.raft.delay_warning().unwrap_or_default(),
            agents_connected: parts.sessions.count() as u64,
            uptime_seconds: self.inner.started.elapsed().as_secs(),
            restored: cluster.and_then(|cluster| cluster.restored).map(|restored| {
                // A caller with a namespace does not get these counts, so nothing is scanned for it.
                let state =
                    if scope.namespace().is_none() { parts.raft.replica().state() } else { State::new() };
                let blobs = inherited_blobs(&state).count();
                convert::restored(restored, inherited(&state).count() as u64, blobs as u64)
            }),
            predecessor_id: predecessor.map_or_default(|id| id.to_string()),
            history_missing_entries: status.fetching.missing_entries,
            disk_free_bytes: usage.free,
            disk_low_water_bytes: usage.mark,
            disk_low: usage.low,
            secured,
            exposed: !secured && security.listens_beyond_loopback(),
            certificate_expire_time: security.expire_time(),
            unauthenticated_agents: uncertified.iter().take(NAMED_AGENTS).map(ToString::to_string).collect(),
            lacks_hardening: !parts.activity_needs_grants
                && parts.raft.replica().look(|view| view.state.is_hardened()),
            secrets_key_id: parts.secrets.key_id(),
            backups: parts.raft.replica().look(|view| self.backup_status(&view.state)),
        })))
    }

    async fn list_members(
        &self,
        request: Request<v1::ListMembersRequest>,
    ) -> RpcResult<v1::ListMembersResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        // After a read index this node's log holds every membership that was acknowledged.
        let read = self.read(request.into_inner().read, call.deadline).await?;
        let members = self.members();
        Ok(Response::new(v1::ListMembersResponse { header: Some(self.header(&read)), members }))
    }

    async fn add_member(&self, request: Request<v1::AddMemberRequest>) -> RpcResult<v1::AddMemberResponse> {
        let call = Call::from_request(&request, ADMIN_DEADLINE)?;
        let address = request.into_inner().peer_address;
        audit::note(|subject| subject.member(&address));
        if let Err(error) = address.parse::<Address>() {
            return Err(rejected(invalid("peer_address", format!("must be host:port, but {error}"))));
        }
        let added = self.unless_stopped(self.parts().raft.add_member(&address, call.deadline)).await?;
        added.map_err(|error| membership(&error))?;
        self.read(None, call.deadline).await?;
        Ok(Response::new(v1::AddMemberResponse { members: self.members() }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> RpcResult<v1::RemoveMemberResponse> {
        let call = Call::from_request(&request, ADMIN_DEADLINE)?;
        let member = request.into_inner().member;
        audit::note(|subject| subject.member(&member));
        if member.is_empty() {
            return Err(rejected(invalid("member", "must be the name or the node id of a member")));
        }
        let removed = self.unless_stopped(self.parts().raft.remove_member(&member, call.deadline)).await?;
        removed.map_err(|error| membership(&error))?;
        // Skip the read index, because this node may be the one that was removed.
        let members = self.members();
        let remains = |other: &v1::Member| other.name != member && other.node_id != member;
        Ok(Response::new(v1::RemoveMemberResponse { members: members.into_iter().filter(remains).collect() }))
    }

    async fn transfer_leadership(
        &self,
        request: Request<v1::TransferLeadershipRequest>,
    ) -> RpcResult<v1::TransferLeadershipResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let to = request.into_inner().to;
        audit::note(|subject| subject.member(&to));
        let raft = &self.parts().raft;
        let to = (!to.is_empty()).then_some(to.as_str());
        let transferred = self.unless_stopped(raft.transfer_leader(to, call.deadline)).await?;
        transferred.map_err(|error| membership(&error))?;
        // Only the new leader can serve a read index, so the read tells this node who leads.
        self.read(None, call.deadline).await?;
        let leader = raft.leader().map(|(_, member)| member.name);
        let leader =
            leader.ok_or_else(|| unavailable("leadership was transferred, but is changing again"))?;
        Ok(Response::new(v1::TransferLeadershipResponse { leader }))
    }

    async fn trigger_snapshot(
        &self,
        request: Request<v1::TriggerSnapshotRequest>,
    ) -> RpcResult<v1::TriggerSnapshotResponse> {
        let call = Call::from_request(&request, SNAPSHOT_DEADLINE)?;
        let snapshot_index = self.unless_stopped(self.snapshot(call.deadline)).await??;
        Ok(Response::new(v1::TriggerSnapshotResponse { snapshot_index, node: self.node_name() }))
    }

    async fn verify(&self, request: Request<v1::VerifyRequest>) -> RpcResult<v1::VerifyResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut last = None;
        for _ in 0..COMPARISONS {
            let read = self.read(None, call.deadline).await?;
            let revision = read.state.revision();
            let deadline = call.deadline.min(Instant::now() + COMPARE_TIMEOUT);
            let (nodes, forgotten) = self.unless_stopped(self.compare_digests(revision, deadline)).await?;
            let identical = identical(&nodes, revision);
            let done = !forgotten || differ(&nodes) || Instant::now() >= call.deadline;
            last = Some(v1::VerifyResponse { revision, identical, nodes });
            if done {
                break;
            }
        }
        last.map(Response::new).ok_or_else(|| unavailable("the digests could not be compared"))
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::Digest;

    use super::*;

    fn node(revision: Revision, digest: u8) -> v1::verify_response::Node {
        let digest = Digest([digest; 32]);
        convert::digests("n".into(), Ok(Digests { revision, history: digest, state: digest }))
    }

    #[test]
    fn only_equal_digests_of_all_at_one_revision_are_identical() {
        let unreachable = || {
            convert::digests("n".into(), Err(NoDigests::Silent("timed out waiting for a response".into())))
        };
        assert!(identical(&[node(5, 1), node(5, 1)], 5));
        assert!(!identical(&[node(5, 1), node(6, 1)], 5));
        assert!(!identical(&[node(5, 1), node(5, 2)], 5));
        assert!(!identical(&[node(5, 1), unreachable()], 5));
        assert!(!identical(&[], 5));
        assert!(differ(&[node(5, 1), unreachable(), node(5, 2)]));
        assert!(!differ(&[node(5, 1), unreachable(), node(5, 1)]));
    }
}
