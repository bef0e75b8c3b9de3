//! Applies events to templates, and claims to warm instances.

use std::sync::Arc;

use uuid::Uuid;

use super::status::{change_status, check_transition};
use super::subject_sandbox;
use crate::event::{Event, EventKind, SandboxCreated, SandboxUpdate};
use crate::spec::SandboxSpec;
use crate::spec::named_template::{TemplateChange, TemplateEvent};
use crate::spec::shared_spec::TemplateStart;
use crate::state::{Demand, Hashed, NamedTemplate, Phase, Sandbox, State};
use crate::values::ids::{Label, Timestamp};

/// Marks a sandbox that was a warm instance in a backup. Its value is the name of the template.
const RESTORED_INSTANCE_LABEL: &str = "restored-instance-of";

impl State {
    pub(super) fn apply_to_template(
        &mut self,
        TemplateEvent { name, change }: &TemplateEvent,
        time: Timestamp,
    ) {
        let revision = self.revision;
        let mut template = match (change, self.take_template(name)) {
            (TemplateChange::Created { spec, warm }, None) => NamedTemplate {
                name: name.clone(),
                created: time,
                revision,
                version: revision,
                spec: Arc::clone(spec),
                warm: *warm,
                shared: None,
                hits: 0,
                misses: 0,
                backoff: None,
                blocked: None,
                demand: Demand::default(),
            },
            (TemplateChange::Created { .. }, Some(_)) => panic!("template {name} is created twice"),
            (_, Some(template)) => template,
            (_, None) => panic!("event {revision} refers to template {name}, which does not exist"),
        };
        match change {
            TemplateChange::Created { .. } => {}
            TemplateChange::Updated { spec, warm } => {
                // Only a change of what instances are started with outdates them.
                if spec.as_ref().is_some_and(|spec| spec.instance != template.spec.instance) {
                    template.version = revision;
                }
                template.spec = spec.clone().unwrap_or(template.spec);
                template.warm = *warm;
                template.revision = revision;
                template.backoff = None;
                template.blocked = None;
            }
            TemplateChange::Shared(shared) => {
                template.shared = shared.then_some(());
                template.revision = revision;
            }
            TemplateChange::Deleted => return,
            TemplateChange::InstanceFailed(backoff) => template.backoff = Some(backoff.clone()),
            TemplateChange::Blocked(blocked) => template.blocked = Some(blocked.clone()),
        }
        self.put_template(template);
    }

    /// Outdates the instances of the templates that take other defaults from their quota than they did `before`.
    pub(super) fn outdate_instances(&mut self, before: &Self) {
        for template in before.templates() {
            let disk = template.spec.instance.disk.as_ref();
            let spec = &template.spec.instance.template;
            let defaults_in = |state: &Self| {
                let rules = state.sandbox_rules(&template.name.namespace).cloned().unwrap_or_default();
                let defaults = rules.effective_defaults();
                (
                    defaults.cpu_millis.filter(|_| spec.resources.cpu_millis == 0),
                    defaults.memory_bytes.filter(|_| spec.resources.memory_bytes == 0),
                    defaults.disk_bytes.filter(|_| disk.is_none_or(|disk| disk.size_bytes.is_none())),
                    rules.runtime_class.filter(|_| spec.runtime_class.is_none()),
                )
            };
            if defaults_in(before) != defaults_in(self) {
                self.put_template(NamedTemplate { version: self.revision, ..template.clone() });
            }
        }
    }

    /// Turns the warm instances of a backup into ordinary sandboxes. Any of them may have been claimed after the backup,
    /// so it must neither be claimed again nor be deleted with somebody's files.
    ///
    /// Those of a shared template may hold any team's files, so they move to a new namespace, which has no users.
    pub(super) fn release_all_instances(&mut self, cluster_id: Uuid) {
        let quarantine: Label =
            format!("restored-{}", cluster_id.simple()).parse().expect("it is a valid label");
        let mut moved = 0;
        let is_instance = |sandbox: &&Sandbox| {
            let template = &sandbox.spec.template;
            template.is_warm() && !template.is_golden() && sandbox.status.phase != Phase::Terminating
        };
        for mut sandbox in self.sandboxes().filter(is_instance).cloned().collect::<Vec<_>>() {
            self.remove_sandbox(&sandbox.id);
            let mut spec = (*sandbox.spec).clone();
            let template = spec.template_mut().origin.take().map(|origin| origin.template_name(&spec.name));
            if template
                .as_ref()
                .is_some_and(|name| self.template(name).is_some_and(|found| found.shared.is_some()))
            {
                // Names from several namespaces could collide.
                moved += 1;
                spec.name.name = format!("instance-{moved}").parse().expect("it is a valid label");
                spec.name.namespace = quarantine.clone();
                spec.template_mut().volumes = spec.template.mounts_for(&spec.name.name);
                self.rename_volumes(&spec, self.last_time);
            }
            let record = sandbox.record_mut();
            record.status.labels =
                template.iter().map(|name| (RESTORED_INSTANCE_LABEL, name.name.as_str())).collect();
            record.spec = Hashed::new(spec);
            self.intern(record);
            self.put_sandbox(sandbox);
        }
    }

    /// Counts a new or claimed sandbox in the record of its template.
    pub(super) fn count_start(&mut self, spec: &SandboxSpec, created: Timestamp, time: Timestamp) {
        let Some(origin) = &spec.template.origin else { return };
        let name = origin.template_name(&spec.name);
        let mut template =
            self.take_template(&name).expect("a sandbox is created only from a template that exists");
        match origin.start {
            TemplateStart::Warm | TemplateStart::Golden => template.blocked = None,
            TemplateStart::Claimed => {
                template.hits += 1;
                // An instance from after the last failure has proven itself.
                template.backoff.take_if(|backoff| backoff.until <= created);
            }
            TemplateStart::Missed | TemplateStart::Customized => template.misses += 1,
        }
        if matches!(origin.start, TemplateStart::Claimed | TemplateStart::Missed) {
            template.demand.count(time);
        }
        self.put_template(template);
    }

    pub(super) fn apply_claim(&mut self, event: &Event, claim: &SandboxCreated, time: Timestamp) {
        let id = subject_sandbox(&event.header);
        let revision = self.revision;
        // The indexes assume that a spec does not change in place.
        let instance = self.remove_sandbox(id).filter(|sandbox| sandbox.spec.template.is_warm());
        let mut sandbox =
            instance.unwrap_or_else(|| panic!("event {revision} claims {id}, which is not a warm instance"));
        check_transition(&sandbox, &event.kind, revision);
        let started = sandbox.created;
        let update = EventKind::SandboxUpdated(SandboxUpdate {
            ttl: None,
            expire_time: Some(claim.expire_time),
            envs: None,
            on_expiry: None,
            egress: None,
            resources: None,
            reservation: None,
            image: None,
            keep_files: None,
            labels: Some(claim.labels.clone()),
            failure_policy: Some(claim.failure_policy),
            recovery_timeout_seconds: Some(claim.recovery_timeout_seconds),
        });
        sandbox.set_reservation(claim.reservation);
        let record = sandbox.record_mut();
        change_status(&mut record.status, &event.header, &update, revision, time, self.cluster_version());
        record.spec = Hashed::new(claim.spec.clone());
        self.intern(record);
        self.put_sandbox(sandbox);
        self.rename_volumes(&claim.spec, time);
        self.count_start(&claim.spec, started, time);
    }

    /// Gives the volumes of a former warm instance the names and the owner in its new spec.
    fn rename_volumes(&mut self, spec: &SandboxSpec, time: Timestamp) {
        for mount in spec.template.mounts() {
            let mut volume = self.take_volume(&mount.volume).expect("an instance has its volumes");
            // The newest volume of a name wins over that of a terminating predecessor.
            volume.name = mount.name(&spec.name.namespace);
            volume.created = time;
            volume.owner.clone_from(&spec.template.owner);
            self.put_volume(volume);
        }
    }
}
