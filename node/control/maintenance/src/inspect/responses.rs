//! The results of an inspection as API messages, so that scripts find the same fields as in a node's responses.

use sandkeeper_control_api::services::convert;
use sandkeeper_control_log::raft_types::{NodeId, StoredMembership};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::Label;

use super::Inspection;

impl Inspection {
    /// The agents' capacity, as `GetCapacity` returns it. No agent has a session.
    pub fn get_capacity(&self) -> v1::GetCapacityResponse {
        v1::GetCapacityResponse {
            header: Some(self.header()),
            agents: convert::fleet::agents(&self.state, self.state.agents(), |_| None).collect(),
            history_digest: self.history_digest.map_or_else(String::new, |digest| digest.to_string()),
            ..convert::fleet::fleet(&self.state)
        }
    }

    /// The sandboxes of one or all namespaces, as `ListSandboxes` returns them, on one page and ordered by namespace and name. A
    /// name appears twice while a terminating sandbox has a successor.
    pub fn list_sandboxes(&self, namespace: Option<&str>) -> v1::ListSandboxesResponse {
        let sandboxes =
            self.state.sandboxes().filter(|sandbox| is_in(namespace, &sandbox.spec.name.namespace));
        let mut sandboxes: Vec<_> =
            sandboxes.map(|sandbox| convert::sandbox::sandbox(sandbox, &self.state)).collect();
        sandboxes.sort_by(|a, b| {
            (&a.namespace, &a.name, a.create_timestamp).cmp(&(&b.namespace, &b.name, b.create_timestamp))
        });
        v1::ListSandboxesResponse { header: Some(self.header()), sandboxes, ..Default::default() }
    }

    /// The volumes of one or all namespaces, as `ListVolumes` returns them, on one page.
    pub fn list_volumes(&self, namespace: Option<&str>) -> v1::ListVolumesResponse {
        let volumes = self.state.volumes().filter(|volume| is_in(namespace, &volume.name.namespace));
        let volumes = volumes.map(|volume| convert::volume::volume(volume, &self.state)).collect();
        v1::ListVolumesResponse { header: Some(self.header()), volumes, next_page_token: String::new() }
    }

    /// The volume snapshots of one or all namespaces, as `ListVolumeSnapshots` returns them, on one page.
    pub fn list_volume_snapshots(&self, namespace: Option<&str>) -> v1::ListVolumeSnapshotsResponse {
        let snapshots =
            self.state.volume_snapshots().filter(|snapshot| is_in(namespace, &snapshot.name.namespace));
        let snapshots = snapshots.map(convert::volume::snapshot).collect();
        v1::ListVolumeSnapshotsResponse {
            header: Some(self.header()),
            snapshots,
            next_page_token: String::new(),
        }
    }

    /// The control nodes, as `ListMembers` returns them.
    pub fn list_members(&self) -> v1::ListMembersResponse {
        v1::ListMembersResponse { header: Some(self.header()), members: self.members.clone() }
    }

    fn header(&self) -> v1::ResponseHeader {
        v1::ResponseHeader {
            node: self.identity.name.clone(),
            revision: self.state.revision(),
            linearizable: false,
        }
    }
}

fn is_in(wanted: Option<&str>, namespace: &Label) -> bool {
    wanted.is_none_or(|wanted| wanted == namespace.as_str())
}

/// The members, ordered by name. The log does not record who leads.
pub(super) fn members(membership: &StoredMembership) -> Vec<v1::Member> {
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    let mut members: Vec<_> = membership
        .nodes()
        .map(|(id, member)| v1::Member {
            node_id: id.to_string(),
            name: member.name.clone(),
            peer_address: member.peer_address.clone(),
            api_address: member.api_address.clone(),
            role: if voters.contains(id) { v1::MemberRole::Voter } else { v1::MemberRole::Learner }.into(),
            leader: false,
            ..v1::Member::default()
        })
        .collect();
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}
