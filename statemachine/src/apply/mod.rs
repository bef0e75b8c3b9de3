//! Applies entries to the state.
//!
//! A valid entry is never rejected. An impossible one panics (an event for a missing sandbox, or the release of an
//! allocation that is not held): it means a corrupt history or a bug, and the node must stop rather than guess.

mod access;
mod catalog;
mod egress;
mod jobs;
mod lifetimes;
mod people;
mod requests;
mod sealed;
mod status;
mod templates;
mod volumes;

use std::sync::Arc;

use sandkeeper_failpoints::{Bug, planted};
use smallvec::SmallVec;

use self::status::{change_status, check_transition, follow_pause};
use crate::entry::Entry;
use crate::event::{Event, EventKind, Header, SandboxCreated, SandboxUpdate};
use crate::spec::options::SandboxOptions;
use crate::spec::shared_spec::SharedSpec;
use crate::state::digest::link;
use crate::state::{
    Agent, AgentStatus, Cluster, Drain, Hashed, MeterRecord, Phase, Restored, Sandbox, SandboxRecord, State,
    Status,
};
use crate::status::cause::{CauseKind, StatusCause};
use crate::values::ids::{AgentId, Generation, Revision, SandboxId, Term, Timestamp};
use crate::values::resources::{Capacity, Resources};
use crate::version::{CAUSES_SINCE, KEPT_SETTINGS_SINCE, REPAIRS_SINCE, TAGGED_FIELDS_SINCE, TEAMS_SINCE};

/// The result of applying an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Applied {
    /// Its events were appended to the history.
    Done {
        /// The revision of its first event.
        first: Revision,
        /// The revision of its last event.
        last: Revision,
    },
    /// It was decided on another revision or in another term, and changed nothing.
    Skipped,
}

impl State {
    /// Compare-and-append: applies an entry logged under `term` if it was decided in that term and on the current
    /// revision. Otherwise every replica skips the whole entry.
    ///
    /// # Panics
    /// On an impossible event; see the module.
    pub fn apply(&mut self, entry: &Entry, term: Term) -> Applied {
        let is_stale = entry.base_revision != self.revision && !planted(Bug::BaseRevisionIgnored);
        if is_stale || entry.decided_term != term {
            return Applied::Skipped;
        }
        if planted(Bug::RequestIdsNotReplicated) {
            let mut events = entry.events.clone();
            events.iter_mut().for_each(|event| event.header.request = None);
            self.apply_events(&events, entry.time);
        } else {
            self.apply_events(&entry.events, entry.time);
        }
        self.history = link(self.history, entry);
        Applied::Done { first: entry.base_revision + 1, last: self.revision }
    }

    /// Applies consecutive events, starting at `time`.
    pub(crate) fn apply_events(&mut self, mut events: &[Event], mut time: Timestamp) {
        while let [event, rest @ ..] = events {
            events = match (&event.kind, rest) {
                (EventKind::SandboxCreated(created), [next, rest @ ..]) if allocates(next, event) => {
                    self.create_allocated(event, created, next, time);
                    rest
                }
                _ => {
                    self.apply_event(event, time);
                    rest
                }
            };
            time = self.last_time.plus(1);
        }
    }

    /// Fast path for a create followed by its allocation. The result equals applying them separately, but the record is
    /// inserted and hashed once and never enters the wait queue.
    fn create_allocated(
        &mut self,
        event: &Event,
        created: &SandboxCreated,
        allocation: &Event,
        time: Timestamp,
    ) {
        self.advance(time);
        let mut sandbox = self.new_sandbox(&event.header, created, time);
        self.remember_request(event, time);
        let time = time.plus(1);
        self.advance(time);
        let status = &mut sandbox.record_mut().status;
        change_status(
            status,
            &allocation.header,
            &allocation.kind,
            self.revision,
            time,
            self.cluster_version(),
        );
        self.put_sandbox(sandbox);
        self.remember_request(allocation, time);
    }

    /// Advances to the next revision.
    fn advance(&mut self, time: Timestamp) {
        assert!(time > self.last_time, "event {} is not later than the previous event", self.revision + 1);
        self.revision += 1;
        let previous = std::mem::replace(&mut self.last_time, time);
        self.compact_meters(previous);
        self.note_gap(previous);
    }

    /// Applies one event that happened at `time`.
    pub(crate) fn apply_event(&mut self, event: &Event, time: Timestamp) {
        let previous_time = self.last_time;
        self.advance(time);
        let header = &event.header;
        match &event.kind {
            EventKind::ClusterCreated { cluster_id, cluster_version } => {
                assert!(self.cluster.is_none(), "the cluster is created only once");
                let id = *cluster_id;
                let version = *cluster_version;
                self.put_cluster(Cluster {
                    id,
                    version,
                    created: time,
                    metered_since: None,
                    predecessor: None,
                    restored: None,
                });
            }
            EventKind::ClusterRestored { .. }
            | EventKind::RestoreConfirmed
            | EventKind::ClusterUpgraded { .. }
            | EventKind::AgentsRehomed { .. } => self.apply_to_cluster(&event.kind, time, previous_time),
            EventKind::AgentRegistered(_)
            | EventKind::AgentLost
            | EventKind::AgentReturned
            | EventKind::AgentCordoned
            | EventKind::AgentUncordoned
            | EventKind::AgentPressureChanged(_)
            | EventKind::AgentRecoveryResumed
            | EventKind::AgentDraining { .. }
            | EventKind::AgentRemoved { .. } => self.apply_to_agent(header, &event.kind, time),
            EventKind::SandboxCreated(created) => {
                let sandbox = self.new_sandbox(header, created, time);
                self.put_sandbox(sandbox);
            }
            EventKind::RequestsPruned { until, limit } => self.prune_requests(*until, *limit),
            // Its result is recorded below, like that of every request.
            EventKind::BatchCreated { .. } => {}
            EventKind::StreamOpened { stream, acknowledged_below, ends } => {
                self.open_stream(stream, *acknowledged_below, *ends);
            }
            EventKind::StreamKept { stream, acknowledged_below, ends } => {
                self.keep_stream(stream, *acknowledged_below, *ends);
            }
            EventKind::SandboxRemoved { released } => self.finish_sandbox(header, *released, time),
            EventKind::VolumeStoreConfigured { url } => self.put_volume_store(url.clone()),
            EventKind::Backup(change) => self.put_backups(self.backups().after(change)),
            EventKind::TimeCorrected { offset } => {
                self.put_timeline(self.timeline().clone().corrected(*offset, time))
            }
            EventKind::Volume(event) => self.apply_to_volume(header, event, time),
            EventKind::VolumeSnapshot(event) => self.apply_to_snapshot(header, event, time),
            EventKind::Access(event) => self.apply_to_access(event, time),
            EventKind::Template(event) => self.apply_to_template(event, time),
            EventKind::SandboxClaimed(claim) => self.apply_claim(event, claim, time),
            EventKind::Catalog(event) => self.apply_to_catalog(event, time),
            EventKind::Job(event) => self.apply_to_job(header, event, time),
            EventKind::OwnerChanged => self.change_owner(header),
            kind => self.apply_to_sandbox(header, kind, time),
        }
        self.remember_request(event, time);
    }

    fn apply_to_cluster(&mut self, kind: &EventKind, time: Timestamp, previous_time: Timestamp) {
        let mut cluster = self.cluster.expect("the cluster is created before any other event");
        match kind {
            EventKind::ClusterRestored { cluster_id } => {
                let from = cluster.id;
                let revision = self.revision - 1;
                let backup_time = (cluster.version >= REPAIRS_SINCE).then_some(previous_time);
                cluster.restored = Some(Restored { from, revision, time, backup_time, confirmed: false });
                cluster.id = *cluster_id;
                cluster.predecessor = None;
                // The old cluster may have gone on after the backup. Each of these undoes what would then be unsafe or untrue.
                self.release_all_instances(*cluster_id);
                self.fail_all_jobs(time);
                self.fail_all_builds(time);
                self.discard_pinned_memory();
                self.forget_backup_results();
            }
            EventKind::RestoreConfirmed => {
                let restored = cluster.restored.as_mut();
                restored.expect("only a restore can be confirmed").confirmed = true;
            }
            EventKind::AgentsRehomed { from } => cluster.predecessor = Some(*from),
            EventKind::ClusterUpgraded { cluster_version } => {
                assert!(*cluster_version > cluster.version, "the cluster version only increases");
                if cluster.version < TAGGED_FIELDS_SINCE && *cluster_version >= TAGGED_FIELDS_SINCE {
                    self.record_labelled_classes();
                }
                if cluster.version < TEAMS_SINCE && *cluster_version >= TEAMS_SINCE {
                    cluster.metered_since = Some(time);
                }
                cluster.version = *cluster_version;
            }
            _ => unreachable!("apply_event passes only cluster events here"),
        }
        self.put_cluster(cluster);
        // Meters count only once the record has the new version.
        if cluster.metered_since == Some(time) {
            self.start_meters();
        }
    }

    fn apply_to_agent(&mut self, header: &Header, kind: &EventKind, time: Timestamp) {
        let id = subject_agent(header);
        if let EventKind::AgentRemoved { .. } = kind {
            assert!(
                self.agents.contains_key(id),
                "event {} removes agent {id}, which does not exist",
                self.revision
            );
            assert!(self.held_by(id).next().is_none(), "agent {id} is removed while it holds allocations");
            assert!(self.volumes_pinned_to(id).next().is_none(), "agent {id} is removed with pinned volumes");
            self.remove_drain(id);
            self.remove_agent(id);
            return;
        }
        let mut agent = match (kind, self.agents.get(id)) {
            (EventKind::AgentRegistered(spec), None) => Agent {
                spec: Arc::new((**spec).clone()),
                status: AgentStatus::Ready,
                cordoned: false,
                reason: String::new(),
                lost_since: None,
                recovery_resumed: false,
                pressure: None,
                shut_down: None,
                revision: 0,
                allocated: Capacity::default(),
                ports: imbl::OrdSet::new(),
                limits: Resources::default(),
                held_devices: imbl::OrdSet::new(),
                live: 0,
            },
            (_, Some(agent)) => agent.clone(),
            (_, None) => panic!("event {} refers to agent {id}, which does not exist", self.revision),
        };
        match kind {
            EventKind::AgentRegistered(spec) => {
                let changes_kind = agent.spec.runs_virtual_machines() != spec.runs_virtual_machines();
                agent.spec = Arc::new((**spec).clone());
                // A virtual machine without a memory limit still reserves memory, so the same sandboxes take another sum.
                if changes_kind {
                    agent = Agent { live: agent.live, ..agent.without_derived() };
                    for (sandbox, generation) in self.held_by(id) {
                        let held = sandbox.allocation(generation).expect("the index names held generations");
                        agent.add_allocation(held, sandbox.spec.template.resources);
                    }
                }
                agent.return_to_ready();
            }
            EventKind::AgentLost => {
                agent.status = AgentStatus::Lost;
                agent.lost_since = Some(time);
                agent.shut_down = header.cause.filter(|cause| cause.kind == CauseKind::Interrupted).map(drop);
                agent.pressure = None;
            }
            EventKind::AgentReturned => agent.return_to_ready(),
            EventKind::AgentRecoveryResumed => {
                assert_eq!(
                    agent.status,
                    AgentStatus::Lost,
                    "only the sandboxes of a LOST agent are recovered"
                );
                agent.recovery_resumed = true;
            }
            EventKind::AgentPressureChanged(pressure) => agent.pressure = *pressure,
            EventKind::AgentCordoned => agent.cordoned = true,
            EventKind::AgentUncordoned => {
                agent.cordoned = false;
                self.remove_drain(id);
            }
            EventKind::AgentDraining { deadline, terminate } => {
                agent.cordoned = true;
                let since = self.drain(id).map_or(time, |known| known.since);
                self.put_drain(id, Drain { since, deadline: *deadline, terminate: *terminate });
            }
            _ => unreachable!("apply_event passes only agent events here"),
        }
        // A cordon keeps the operator's reason through losses and restarts of the agent.
        let is_from_operator = matches!(kind, EventKind::AgentCordoned | EventKind::AgentDraining { .. });
        if is_from_operator || !agent.cordoned || self.cluster_version() < KEPT_SETTINGS_SINCE {
            agent.reason.clone_from(&header.reason);
        }
        agent.revision = self.revision;
        self.put_agent(agent);
    }

    fn new_sandbox(&mut self, header: &Header, created: &SandboxCreated, time: Timestamp) -> Sandbox {
        let id = subject_sandbox(header).clone();
        self.hold_volumes(&id, created.spec.template.mounts());
        self.count_start(&created.spec, time, time);
        let status = Status {
            phase: Phase::Pending,
            generation: 0,
            agent: None,
            held: SmallVec::new(),
            endpoints: Box::default(),
            labels: created.labels.clone(),
            expire_time: created.expire_time,
            failure_policy: created.failure_policy,
            recovery_timeout_seconds: created.recovery_timeout_seconds,
            wait_until: created.wait_until,
            queued: self.revision,
            reason: header.reason.clone(),
            exit_code: None,
            running_since: None,
            ever_ran: false,
            lease: None,
            lease_revision: 0,
            refusals: 0,
            restarts: 0,
            termination_grace: None,
            suspension: None,
            resumed: None,
            wait: None,
            recorded_cause: (self.cluster_version() >= CAUSES_SINCE).then(StatusCause::default),
            revision: self.revision,
        };
        let mut record = SandboxRecord { id, created: time, spec: Hashed::new(created.spec.clone()), status };
        self.intern(&mut record);
        let sandbox = Sandbox::new(record);
        self.inherit_trust(&sandbox);
        sandbox
    }

    fn apply_to_sandbox(&mut self, header: &Header, kind: &EventKind, time: Timestamp) {
        let id = subject_sandbox(header);
        let revision = self.revision;
        let mut used_mounts = None;
        let mut turn = None;
        let version = self.cluster_version();
        let mut held_before = 0;
        let found = self.change_sandbox(id, |sandbox| {
            held_before = sandbox.status.held.len();
            if matches!(kind, EventKind::SandboxRunning { .. }) {
                used_mounts.clone_from(&sandbox.spec.template.volumes);
            }
            // An allocation that follows at once takes no turn.
            if matches!(kind, EventKind::SandboxAllocated { .. }) && sandbox.status.queued + 1 < revision {
                turn = Some((sandbox.spec.name.namespace.clone(), sandbox.spec.template.pool.clone()));
            }
            check_transition(sandbox, kind, revision);
            let old_phase = sandbox.status.phase;
            let was_paused = sandbox.status.is_paused();
            change_status(&mut sandbox.record_mut().status, header, kind, revision, time, version);
            follow_pause(sandbox, old_phase, was_paused, time);
        });
        assert!(found, "event {revision} refers to sandbox {id}, which does not exist");
        if let Some(turn) = turn.filter(|_| version >= TEAMS_SINCE) {
            self.put_meter(MeterRecord::Turn(turn, time));
        }
        self.review_trust(id, held_before);
        self.mark_pins_used(used_mounts.as_deref().unwrap_or_default());
        match kind {
            EventKind::SandboxFilesKept(image) => {
                self.change_spec(id, |_, spec| SharedSpec { kept_files: image.clone(), ..spec.clone() });
            }
            EventKind::SandboxLayerChanged { layer, is_lost } => {
                let lost_files = is_lost.then_some(());
                self.change_spec(id, |_, spec| SharedSpec {
                    layer: layer.clone(),
                    lost_files,
                    ..spec.clone()
                });
            }
            EventKind::SandboxUpdated(update) => self.update_spec(id, update),
            _ => {}
        }
    }

    /// Applies the fields of an update that belong to the spec. [`change_status`] applies the others.
    fn update_spec(&mut self, id: &SandboxId, update: &SandboxUpdate) {
        if update.keep_files.is_some() {
            self.change_spec(id, |_, spec| SharedSpec {
                options: SandboxOptions { keep_files: Some(()), ..spec.options().clone() }.stored(),
                ..spec.clone()
            });
        }
        if let Some(change) = &update.envs {
            self.change_spec(id, |_, spec| change.applied_to(spec));
        }
        if let Some(change) = &update.image {
            self.change_spec(id, |_, spec| change.applied_to(spec));
        }
        if let Some(on_expiry) = update.on_expiry {
            self.change_spec(id, |_, spec| SharedSpec {
                options: SandboxOptions { on_expiry, ..spec.options().clone() }.stored(),
                ..spec.clone()
            });
        }
        if let Some(resources) = update.resources {
            self.change_spec(id, |_, spec| SharedSpec { resources, ..spec.clone() });
            self.change_sandbox(id, |sandbox| sandbox.set_reservation(update.reservation));
        }
        if let Some(change) = &update.egress {
            self.change_spec(id, |sandbox, spec| spec.with_egress(change, sandbox.mode_for_egress()));
        }
    }

    /// Replaces the whole record, because the indexes assume that a spec does not change in place.
    fn change_spec(&mut self, id: &SandboxId, change: impl FnOnce(&Sandbox, &SharedSpec) -> SharedSpec) {
        let mut sandbox = self.remove_sandbox(id).expect("the caller has found the sandbox");
        let mut spec = (*sandbox.spec).clone();
        spec.template = change(&sandbox, &spec.template).into();
        sandbox.record_mut().spec = Hashed::new(spec);
        self.intern(sandbox.record_mut());
        self.put_sandbox(sandbox);
    }

    fn finish_sandbox(&mut self, header: &Header, released: Option<Generation>, time: Timestamp) {
        let id = subject_sandbox(header);
        let revision = self.revision;
        let removed = self.remove_sandbox(id);
        let sandbox = removed
            .unwrap_or_else(|| panic!("event {revision} refers to sandbox {id}, which does not exist"));
        let held = sandbox.status.held.iter().map(|held| held.generation);
        assert!(
            held.eq(released),
            "sandbox {id} is removed, but its allocations differ from the released ones"
        );
        self.release_volumes(id, sandbox.spec.template.mounts());
        self.review_trust(id, 0);
        self.end_request_of(&sandbox, &header.reason, time);
    }
}

/// Whether `event` allocates the sandbox that `created` creates.
fn allocates(event: &Event, created: &Event) -> bool {
    matches!(event.kind, EventKind::SandboxAllocated { .. })
        && subject_sandbox(&event.header) == subject_sandbox(&created.header)
}

fn subject_sandbox(header: &Header) -> &SandboxId {
    let subject = header.subject.sandbox.as_ref();
    &subject.expect("a sandbox's event names the sandbox").0
}

fn subject_agent(header: &Header) -> &AgentId {
    header.subject.agent.as_ref().expect("an agent's event names the agent")
}
