//! Encodes and filters events.

use sandkeeper_control_consensus::history::index::{namespace_of_kind, volume_of};
use sandkeeper_control_consensus::history::topics::{Topic, namespace_of};
use sandkeeper_control_wire::{host_ports, mode, resources, texts};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AccessEvent, AgentId, BackupChange, CatalogChange, EgressEvent, Event, EventKind, Item, ItemKey,
    JobEvent, Label, Owner, PeopleEvent, Reach, Rejection, Revision, SandboxId, SshEvent, TemplateChange,
    Timestamp, VolumeName,
};

use super::volume::event as volume_event;
use super::{Fields, access, sandbox};

/// Selects the events that match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Filter {
    pub namespace: Option<Label>,
    pub name: Option<Label>,
    pub sandbox: Option<SandboxId>,
    /// Matched without its namespace, which `namespace` selects.
    pub volume: Option<VolumeName>,
    pub agent: Option<AgentId>,
    pub types: Vec<v1::EventType>,
    /// Whose events the caller may see. It is not sent to peers, so check their events with [`Self::reveals`].
    pub reach: Reach,
}

/// Decodes a filter.
///
/// # Errors
/// Every violation.
pub(crate) fn filter(wire: Option<&v1::EventFilter>) -> Result<Filter, Rejection> {
    let Some(wire) = wire else { return Ok(Filter::default()) };
    let mut fields = Fields::default();
    let mut types = Vec::new();
    for value in &wire.types {
        match fields.enum_value("filter.types", *value) {
            Some(v1::EventType::Unspecified) => {
                fields.refuse("filter.types", "must contain only valid event types")
            }
            Some(kind) if !types.contains(&kind) => types.push(kind),
            _ => {}
        }
    }
    let volume = (!wire.volume.is_empty())
        .then(|| fields.volume_name("filter.volume", Label::default_name(), &wire.volume));
    let filter = Filter {
        volume,
        namespace: fields.optional("filter.namespace", &wire.namespace),
        name: fields.optional("filter.name", &wire.name),
        sandbox: fields.optional("filter.sandbox_id", &wire.sandbox_id),
        agent: fields.optional("filter.agent_id", &wire.agent_id),
        types,
        reach: Reach::default(),
    };
    fields.done()?;
    Ok(filter)
}

impl Filter {
    /// Decodes the filter of a list, which must name a subject.
    ///
    /// # Errors
    /// Every violation.
    pub(crate) fn for_list(wire: Option<&v1::EventFilter>) -> Result<Self, Rejection> {
        let mut filter = filter(wire)?;
        let lacks_subject = filter.sandbox.is_none() && filter.agent.is_none() && filter.namespace.is_none();
        let by_name = filter.name.is_some() || filter.volume.is_some();
        // The events about access have no subject, so only their types can select them.
        let access = v1::EventType::ClusterSecured..=v1::EventType::TokenRotated;
        let secrets = v1::EventType::SecretSet..=v1::EventType::SecretsReencrypted;
        let people = v1::EventType::IssuerSet..=v1::EventType::TokensUsed;
        let of_access = !filter.types.is_empty()
            && filter
                .types
                .iter()
                .all(|kind| [&access, &secrets, &people].iter().any(|range| range.contains(kind)));
        if lacks_subject && !by_name && !of_access {
            let rule = "must select a subject: sandbox_id, namespace and name, namespace and volume, agent_id, or namespace";
            return Err(super::invalid("filter", rule));
        }
        if by_name {
            filter.namespace.get_or_insert_with(Label::default_name);
        }
        Ok(filter)
    }

    /// Encodes the filter for a request to a peer.
    pub(crate) fn to_wire(&self) -> v1::EventFilter {
        fn text<T: ToString>(value: Option<&T>) -> String {
            value.map_or_default(ToString::to_string)
        }
        v1::EventFilter {
            namespace: text(self.namespace.as_ref()),
            name: text(self.name.as_ref()),
            sandbox_id: text(self.sandbox.as_ref()),
            volume: self.volume.as_ref().map_or_default(VolumeName::short),
            agent_id: text(self.agent.as_ref()),
            types: self.types.iter().map(|kind| (*kind).into()).collect(),
        }
    }

    /// The narrowest topic of all the events that it selects.
    pub(crate) fn topic(&self) -> Option<Topic> {
        let of_sandbox =
            self.sandbox.clone().map(Topic::Sandbox).or_else(|| self.name.clone().map(Topic::Name));
        of_sandbox
            .or_else(|| self.namespace.clone().map(Topic::Namespace))
            .or_else(|| self.agent.clone().map(Topic::Agent))
    }

    /// Whether the filter selects an event.
    pub(crate) fn matches(&self, event: &Event) -> bool {
        let subject = &event.header.subject;
        let named = subject.sandbox.as_ref();
        self.sandbox.as_ref().is_none_or(|wanted| named.is_some_and(|(id, _)| id == wanted))
            && self.namespace.as_ref().is_none_or(|wanted| namespace_of(event) == Some(wanted))
            && self.volume.as_ref().is_none_or(|wanted| {
                volume_of(event).is_some_and(|name| name.base == wanted.base && name.kind == wanted.kind)
            })
            && self.name.as_ref().is_none_or(|wanted| named.is_some_and(|(_, name)| name.name == *wanted))
            && (self.agent.is_none() || self.agent == subject.agent)
            && (self.types.is_empty() || self.types.contains(&event_type(&event.kind)))
            && (self.reach.limit().is_none()
                || self.reveals(subject.owner.as_ref().map(Owner::id), event_type(&event.kind)))
    }

    /// Whether the caller may see an event with this owner's id and this type. Events about blobs name the digests of
    /// everybody's kept files.
    pub(crate) fn reveals(&self, owner: Option<&str>, kind: v1::EventType) -> bool {
        self.reach.includes_id(owner) && (self.reach.limit().is_none() || kind != v1::EventType::BlobsChanged)
    }
}

/// The wire type of an event.
pub(crate) fn event_type(kind: &EventKind) -> v1::EventType {
    match kind {
        EventKind::ClusterCreated { .. } => v1::EventType::ClusterCreated,
        EventKind::AgentRegistered(_) => v1::EventType::AgentRegistered,
        EventKind::AgentLost => v1::EventType::AgentLost,
        EventKind::AgentReturned => v1::EventType::AgentReturned,
        EventKind::AgentCordoned => v1::EventType::AgentCordoned,
        EventKind::AgentUncordoned => v1::EventType::AgentUncordoned,
        EventKind::AgentPressureChanged(_) => v1::EventType::AgentPressureChanged,
        EventKind::AgentRemoved { .. } => v1::EventType::AgentRemoved,
        EventKind::AgentDraining { .. } => v1::EventType::AgentDraining,
        EventKind::AgentRecoveryResumed => v1::EventType::AgentRecoveryResumed,
        EventKind::SandboxCreated(_) => v1::EventType::SandboxCreated,
        EventKind::SandboxAllocated { .. } => v1::EventType::SandboxAllocated,
        EventKind::SandboxRunning { .. } => v1::EventType::SandboxRunning,
        EventKind::SandboxFailed { .. } => v1::EventType::SandboxFailed,
        EventKind::SandboxLost => v1::EventType::SandboxLost,
        EventKind::SandboxUpdated(_)
        | EventKind::SandboxQueued { .. }
        | EventKind::SandboxFilesKept(_)
        | EventKind::SandboxLayerChanged { .. } => v1::EventType::SandboxUpdated,
        EventKind::SandboxReset => v1::EventType::SandboxReset,
        EventKind::SandboxTerminating { .. } => v1::EventType::SandboxTerminating,
        EventKind::AllocationReleased { .. } => v1::EventType::AllocationReleased,
        EventKind::SandboxRemoved { .. } => v1::EventType::SandboxRemoved,
        EventKind::RequestsPruned { .. } => v1::EventType::RequestsPruned,
        EventKind::SandboxLeaseConfirmed { .. } => v1::EventType::SandboxLeaseConfirmed,
        EventKind::ClusterRestored { .. } => v1::EventType::ClusterRestored,
        EventKind::RestoreConfirmed => v1::EventType::RestoreConfirmed,
        EventKind::Backup(change) => match **change {
            BackupChange::Stored(_) => v1::EventType::BackupStored,
            BackupChange::Failed(_) => v1::EventType::BackupFailed,
            _ => v1::EventType::BackupsConfigured,
        },
        EventKind::TimeCorrected { .. } => v1::EventType::TimeCorrected,
        EventKind::OwnerChanged => v1::EventType::OwnerChanged,
        EventKind::AgentsRehomed { .. } => v1::EventType::AgentsRehomed,
        EventKind::ClusterUpgraded { .. } => v1::EventType::ClusterUpgraded,
        EventKind::BatchCreated { .. } => v1::EventType::BatchCreated,
        EventKind::StreamOpened { .. } => v1::EventType::StreamOpened,
        EventKind::StreamKept { .. } => v1::EventType::StreamKept,
        EventKind::SandboxStopping { .. } => v1::EventType::SandboxStopping,
        EventKind::SandboxStopped => v1::EventType::SandboxStopped,
        EventKind::SandboxStarted => v1::EventType::SandboxStarted,
        EventKind::VolumeStoreConfigured { .. } => v1::EventType::VolumeStoreConfigured,
        EventKind::Volume(event) => volume_event::volume_event_type(event),
        EventKind::VolumeSnapshot(event) => volume_event::snapshot_event_type(event),
        EventKind::SandboxSuspended => v1::EventType::SandboxSuspended,
        EventKind::SandboxSaved { .. } => v1::EventType::SandboxSaved,
        EventKind::SandboxResumed | EventKind::SandboxResuming => v1::EventType::SandboxResumed,
        EventKind::SandboxClaimed(_) => v1::EventType::SandboxClaimed,
        EventKind::Template(event) => match event.change {
            TemplateChange::Created { .. } => v1::EventType::TemplateCreated,
            TemplateChange::Updated { .. } | TemplateChange::Shared(_) => v1::EventType::TemplateUpdated,
            TemplateChange::Deleted => v1::EventType::TemplateDeleted,
            TemplateChange::InstanceFailed(_) | TemplateChange::Blocked(_) => v1::EventType::TemplateBackoff,
            _ => v1::EventType::Unspecified,
        },
        EventKind::Catalog(event) => match &event.change {
            CatalogChange::Put(Item::Tag(..) | Item::SharedTag(..)) => v1::EventType::ImageTagged,
            CatalogChange::Put(Item::Build(_)) => v1::EventType::BuildStarted,
            CatalogChange::BuildFinished(..) => v1::EventType::BuildFinished,
            CatalogChange::Removed(keys) => match keys.first() {
                Some(ItemKey::Tag(_) | ItemKey::SharedTag(_)) => v1::EventType::ImageUntagged,
                Some(ItemKey::Build(_)) => v1::EventType::BuildDeleted,
                _ => v1::EventType::BlobsChanged,
            },
            _ => v1::EventType::BlobsChanged,
        },
        EventKind::Job(event) => match event {
            JobEvent::Submitted { .. } => v1::EventType::JobSubmitted,
            JobEvent::Finished(_) => v1::EventType::JobFinished,
            JobEvent::Deleted => v1::EventType::JobDeleted,
            JobEvent::CallbackClaimed { .. } => v1::EventType::JobCallbackClaimed,
            JobEvent::CallbackFinished => v1::EventType::JobCallbackFinished,
            _ => v1::EventType::Unspecified,
        },
        EventKind::Access(event) => match **event {
            AccessEvent::Secured { .. } => v1::EventType::ClusterSecured,
            AccessEvent::TokenCreated { .. } => v1::EventType::TokenCreated,
            AccessEvent::TokenRevoked(_) => v1::EventType::TokenRevoked,
            AccessEvent::JoinTokenUsed { .. } => v1::EventType::JoinTokenUsed,
            AccessEvent::CertificatesRevoked { .. } => v1::EventType::CertificatesRevoked,
            AccessEvent::TokenRotated { .. } => v1::EventType::TokenRotated,
            AccessEvent::ProtectionChanged(_) => v1::EventType::ProtectionChanged,
            AccessEvent::Reencrypted(_) => v1::EventType::SecretsReencrypted,
            AccessEvent::SigningKeySet { .. } => v1::EventType::SigningKeySet,
            AccessEvent::QuotaSet { .. } | AccessEvent::QuotaChanged { .. } => v1::EventType::QuotaSet,
            AccessEvent::Ssh(SshEvent::KeyAdded(_)) => v1::EventType::SshKeyAdded,
            AccessEvent::Ssh(SshEvent::KeyRemoved { .. } | SshEvent::SignUpForgotten(_)) => {
                v1::EventType::SshKeyRemoved
            }
            AccessEvent::Ssh(SshEvent::HostKeySet(_)) => v1::EventType::SshHostKeyCreated,
            AccessEvent::People(ref event) => people_event_type(event),
            AccessEvent::Egress(ref event) => egress_event_type(event),
            _ => v1::EventType::Unspecified,
        },
    }
}

fn people_event_type(event: &PeopleEvent) -> v1::EventType {
    match event {
        PeopleEvent::IssuerSet(_) => v1::EventType::IssuerSet,
        PeopleEvent::IssuerDeleted(_) => v1::EventType::IssuerDeleted,
        PeopleEvent::SignedIn { .. } => v1::EventType::SignedIn,
        PeopleEvent::LoginsExpired { .. } => v1::EventType::LoginsExpired,
        PeopleEvent::Offboarded { .. } => v1::EventType::OwnerOffboarded,
        PeopleEvent::Unblocked(_) => v1::EventType::OwnerUnblocked,
        PeopleEvent::PrivacySet { .. } => v1::EventType::PrivacySet,
        PeopleEvent::TokensUsed(_) => v1::EventType::TokensUsed,
        _ => v1::EventType::Unspecified,
    }
}

fn egress_event_type(event: &EgressEvent) -> v1::EventType {
    match event {
        EgressEvent::SecretSet(_) => v1::EventType::SecretSet,
        EgressEvent::SecretDeleted { .. } => v1::EventType::SecretDeleted,
        EgressEvent::PolicySet { .. }
        | EgressEvent::DefaultPolicySet { .. }
        | EgressEvent::ExemptionEnded(_) => v1::EventType::EgressPolicySet,
        EgressEvent::PolicyDeleted(_) | EgressEvent::DefaultPolicyDeleted | EgressEvent::Exempted(_) => {
            v1::EventType::EgressPolicyDeleted
        }
        EgressEvent::AuthoritySet(_) | EgressEvent::AuthorityRotated(_) => v1::EventType::EgressAuthoritySet,
        _ => v1::EventType::Unspecified,
    }
}

/// The generation that an event is about; 0 if it names none.
fn generation(kind: &EventKind) -> u64 {
    match kind {
        EventKind::SandboxAllocated { generation, .. }
        | EventKind::SandboxRunning { generation, .. }
        | EventKind::AllocationReleased { generation }
        | EventKind::SandboxSaved { generation }
        | EventKind::SandboxLeaseConfirmed { generation } => *generation,
        EventKind::SandboxFailed { released, .. } | EventKind::SandboxRemoved { released } => {
            released.unwrap_or(0)
        }
        _ => 0,
    }
}

/// Encodes an event.
pub(crate) fn event(revision: Revision, time: Timestamp, event: &Event) -> v1::Event {
    let header = &event.header;
    let subject = &header.subject;
    let mut wire = v1::Event {
        revision,
        time: time.0,
        r#type: event_type(&event.kind).into(),
        actor: header.actor.to_string(),
        reason: header.reason.clone(),
        request_id: header.request.as_ref().map_or_default(|request| request.id.to_string()),
        agent_id: subject.agent.as_ref().map_or_default(ToString::to_string),
        generation: generation(&event.kind),
        previous_revision: header.previous,
        owner: subject.owner.as_ref().map(access::owner),
        reservation: event.kind.reservation().map(resources),
        assigned_devices: texts(event.kind.assigned_devices()),
        namespace: namespace_of_kind(event).map_or_default(ToString::to_string),
        ..v1::Event::default()
    };
    match &event.kind {
        EventKind::SandboxFailed { exit_code, .. } => wire.exit_code = *exit_code,
        EventKind::SandboxAllocated { connection, .. } => {
            wire.network = mode(connection.mode).into();
            wire.host_ports = host_ports(connection);
        }
        EventKind::AgentDraining { deadline, terminate } => {
            let deadline = deadline.map_or(0, |time| time.0);
            wire.drain = Some(v1::Drain { since: 0, deadline, terminate: *terminate });
        }
        EventKind::VolumeStoreConfigured { url } => wire.reason.clone_from(url),
        EventKind::Volume(_) | EventKind::VolumeSnapshot(_) => volume_event::describe(event, &mut wire),
        EventKind::OwnerChanged => volume_event::describe_transfer(event, &mut wire),
        _ => {}
    }
    if let Some((id, name)) = &subject.sandbox {
        wire.sandbox_id = id.to_string();
        wire.namespace = name.namespace.to_string();
        wire.name = name.name.to_string();
        match &event.kind {
            EventKind::SandboxCreated(created) => {
                let asked = v1::Sandbox {
                    revision,
                    reason: header.reason.clone(),
                    ..sandbox::created(id, created, time)
                };
                wire.sandbox = Some(asked);
            }
            EventKind::SandboxClaimed(claim) => {
                // The instance keeps its create timestamp, which this event does not record.
                let asked = sandbox::created(id, claim, Timestamp(0));
                wire.sandbox = Some(v1::Sandbox { revision, phase: v1::Phase::Running.into(), ..asked });
            }
            EventKind::SandboxRunning { endpoints, .. } => wire.endpoints.clone_from(endpoints),
            EventKind::SandboxQueued { .. } => {
                wire.changed = vec!["reason".to_owned()];
                wire.sandbox = Some(v1::Sandbox { reason: header.reason.clone(), ..Default::default() });
            }
            EventKind::OwnerChanged => {
                wire.changed = vec!["owner".to_owned()];
                wire.sandbox = Some(v1::Sandbox { owner: wire.owner.clone(), ..Default::default() });
            }
            EventKind::SandboxFilesKept(image) => {
                wire.changed = vec!["has_kept_files".to_owned()];
                wire.sandbox = Some(v1::Sandbox { has_kept_files: image.is_some(), ..Default::default() });
            }
            // If a sandbox has nothing left, another event follows that says so.
            EventKind::SandboxLayerChanged { layer: Some(_), .. } => {
                wire.changed = vec!["has_kept_files".to_owned()];
                wire.sandbox = Some(v1::Sandbox { has_kept_files: true, ..Default::default() });
            }
            EventKind::SandboxLayerChanged { layer: None, .. } => wire.sandbox = Some(v1::Sandbox::default()),
            EventKind::SandboxUpdated(update) => {
                let sandbox::Updated { changed, values } = sandbox::updated(update);
                wire.changed = changed;
                wire.sandbox = Some(values);
                if let Some(envs) = update.envs.as_ref().filter(|envs| !envs.unset.is_empty()) {
                    wire.reason = format!("unset {}", envs.unset.join(", "));
                }
            }
            _ => {}
        }
    }
    wire
}
