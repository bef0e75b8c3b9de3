//! Creating a sandbox.

pub(super) mod batch;
pub(super) mod command_size;
pub(super) mod fork;
pub(crate) mod runtime_class;
pub(super) mod stream;

use std::borrow::Cow;

use sandkeeper_vocabulary::nanos::{MINUTE, SECOND};

use super::scheduling::waiting::allocated;
use crate::cluster::timeline::Timeline;
use crate::command::{CreateSandbox, Expiry};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, SandboxCreated, SandboxUpdate, Subject};
use crate::limits::check_create;
use crate::placement::{
    Constraints, Preference, Shortage, instances_to_evict, place, shortage_under, waits_for_store,
};
use crate::rejection::Rejection;
use crate::spec::options::ImageMount;
use crate::spec::shared_spec::Shape;
use crate::spec::{Mode, SandboxSpec};
use crate::status::wait::{Undo, Wait};
use crate::values::ids::{SandboxId, SandboxName, Timestamp};
use crate::values::text_map::Labels;
use crate::version::KEPT_SETTINGS_SINCE;
use crate::volume::{Mount, VolumeRequests};

/// How long a create without a capacity timeout waits for warm instances to be evicted, in nanoseconds.
const EVICTION_TIMEOUT: i64 = MINUTE;
/// How long it waits for an agent that can download its volumes. An agent waits as long for a stalled download.
const STORE_TIMEOUT: i64 = 10 * MINUTE;
const NO_STORE: &str = "no agent with capacity can use the volume store; see `sandkeeper agents list`";

impl Draft {
    pub(super) fn create_sandbox(
        &mut self,
        cause: &mut Cause,
        create: &CreateSandbox,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        if let Some(from) = &create.from_template {
            return self.create_from_template(cause, create, from, context);
        }
        let id = self.add_sandbox(cause, create, context)?;
        Ok(self.created_outcome(&id))
    }

    /// The response for a sandbox that this command has created.
    pub(super) fn created_outcome(&self, id: &SandboxId) -> Outcome {
        let sandbox = self.state().sandbox(id).expect("the sandbox was just created");
        // A new sandbox's place in the queue is the revision of its creation.
        self.sandbox_outcome(sandbox, sandbox.status.queued)
    }

    /// Creates a sandbox with its home and disk, or nothing.
    pub(super) fn add_sandbox(
        &mut self,
        cause: &mut Cause,
        create: &CreateSandbox,
        context: &mut dyn DecisionContext,
    ) -> Result<SandboxId, Rejection> {
        let resolved = self.with_cluster_image(create).map_or(Cow::Borrowed(create), Cow::Owned);
        let create = &*self.with_defaults(&create.spec.name.namespace, resolved);
        // It needs a machine volume, even if it has no other.
        let no_requests = create.spec.template.options().saves_memory().then(VolumeRequests::default);
        let Some(requests) = create.volumes.as_deref().or(no_requests.as_ref()) else {
            return self.add_with_mounts(cause, create, Vec::new(), context);
        };
        // A repeated create should fail on its name, not on the volumes of its own first attempt.
        self.require_free_name(&create.spec.name)?;
        self.attempt(|draft| {
            let spec = draft.state().resolve_runtime_class(&create.spec, &create.labels)?;
            let mounts = draft.prepare_mounts(cause, &spec, requests, context)?;
            draft.add_with_mounts(cause, create, mounts, context)
        })
    }

    /// The create with the cluster image that it names. None: it names none, or comes from a template.
    fn with_cluster_image(&self, create: &CreateSandbox) -> Option<CreateSandbox> {
        let spec = Some(&create.spec.template).filter(|spec| spec.origin.is_none() && !spec.is_build())?;
        let image = self.state().resolve_image(&create.spec.name.namespace, &spec.image)?;
        let mut create = create.clone();
        create.spec.template_mut().cluster_image = Some(image);
        Some(create)
    }

    /// Records what the names of mounted images stand for. One that has lost its name keeps the content it has in `old`.
    pub(super) fn resolve_image_mounts(
        &self,
        spec: &mut SandboxSpec,
        old: &[ImageMount],
    ) -> Result<(), Rejection> {
        if spec.template.options().image_mounts().iter().all(|mount| mount.image.is_some()) {
            return Ok(());
        }
        let namespace = spec.name.namespace.clone();
        let options = spec.template_mut().options.get_or_insert_default();
        for mount in options.image_mounts.iter_mut().flatten() {
            let kept = || old.iter().find(|old| old.name == mount.name)?.image.clone();
            let found = self.state().resolve_image(&namespace, &mount.name).map(|image| *image).or_else(kept);
            let missing = || Rejection::ImageNotFound(format!("{} in namespace {namespace}", mount.name));
            mount.image = Some(found.ok_or_else(missing)?);
        }
        Ok(())
    }

    pub(super) fn require_free_name(&self, name: &SandboxName) -> Result<(), Rejection> {
        match self.state().sandbox_named(name) {
            // The id of a sandbox opens its public previews.
            Some(holder) if !self.reach.includes(holder.owner()) => Err(Rejection::FailedPrecondition(
                format!("somebody else has a sandbox named {name}; choose another name"),
            )),
            Some(holder) => Err(Rejection::NameTaken { name: name.clone(), holder: holder.id.clone() }),
            None => Ok(()),
        }
    }

    /// Checks what a new sandbox and a claimed one both need: their request id, a free name, and memory for the record.
    pub(super) fn check_new_record(
        &self,
        cause: &Cause,
        spec: &SandboxSpec,
        labels: &Labels,
    ) -> Result<(), Rejection> {
        if cause.request.as_ref().is_some_and(|request| request.id != spec.request_id) {
            return Err(Rejection::invalid(
                "request_id",
                "must be the id of the request that creates the sandbox",
            ));
        }
        self.require_free_name(&spec.name)?;
        command_size::check_command_version(&spec.template, self.state().cluster_version())?;
        self.check_kept_bytes(spec.text_bytes() + labels.text_bytes() as u64)
    }

    /// The spec and the expiry time of a new sandbox with these volumes.
    fn checked_new_spec(
        &self,
        cause: &Cause,
        create: &CreateSandbox,
        mounts: Vec<Mount>,
    ) -> Result<(SandboxSpec, Option<Timestamp>), Rejection> {
        check_create(create).map_err(Rejection::Invalid)?;
        let mut spec = self.state().resolve_runtime_class(&create.spec, &create.labels)?;
        if spec.template.mounts() != mounts {
            spec.template_mut().volumes = (!mounts.is_empty()).then(|| mounts.into());
        }
        self.resolve_image_mounts(&mut spec, &[])?;
        spec.bind_host_mounts();
        self.assign_owner(&mut spec);
        self.confine(&mut spec)?;
        self.require_offered_devices(&spec.template)?;
        self.govern(&mut spec)?;
        self.check_new_record(cause, &spec, &create.labels)?;
        self.admit(&mut spec, create.expiry).map(|expire_time| (spec, expire_time))
    }

    fn require_free_id(&self, id: &SandboxId) -> Result<(), Rejection> {
        if self.state().sandbox(id).is_none() {
            return Ok(());
        }
        Err(Rejection::FailedPrecondition(format!("id {id} is already in use; send the request again")))
    }

    /// Creates a FAST sandbox that needs no capacity until it is started. It is SUSPENDED if its volumes have saved memory.
    pub(super) fn add_stopped(
        &mut self,
        cause: &mut Cause,
        create: &CreateSandbox,
        mounts: Vec<Mount>,
    ) -> Result<SandboxId, Rejection> {
        const REASON: &str = "created without being started";
        let (spec, expire_time) = self.checked_new_spec(cause, create, mounts)?;
        let id = SandboxId::fast(&spec.name, self.next_time());
        self.require_free_id(&id)?;
        let subject = Subject::of_sandbox(&id, &spec.name, None);
        let created = SandboxCreated::from_create(create, spec, expire_time, None);
        self.push(cause, subject, 0, EventKind::SandboxCreated(created), String::new());
        let sandbox = self.state().sandbox(&id).expect("the sandbox was just created").clone();
        self.push_sandbox(cause, &sandbox, EventKind::SandboxStopping { grace: None }, REASON);
        if self.state().saved_memory(&sandbox).is_some() {
            self.push_sandbox(cause, &sandbox, EventKind::SandboxSuspended, REASON);
        }
        if sandbox.expiry_policy().is_some() {
            // The stop has replaced the requested expiry time with the end of the retention.
            let update = SandboxUpdate { expire_time: Some(expire_time), ..SandboxUpdate::default() };
            self.push_sandbox(cause, &sandbox, EventKind::SandboxUpdated(update), "");
        }
        Ok(id)
    }

    /// Creates a sandbox whose volumes exist and are free.
    pub(super) fn add_with_mounts(
        &mut self,
        cause: &mut Cause,
        create: &CreateSandbox,
        mounts: Vec<Mount>,
        context: &mut dyn DecisionContext,
    ) -> Result<SandboxId, Rejection> {
        let (ref spec, mut expire_time) = self.checked_new_spec(cause, create, mounts)?;
        let created = self.next_time();
        let shape = self.state().shape_of(spec);
        let quota_wait = self.quota_wait_of(create, &spec.template)?;
        let quota = quota_wait.as_ref().map(|wait| wait.need);
        let queue = create.queue.filter(|timeout| *timeout > 0);
        let timeout = queue.or(create.wait);
        let ahead = self.state().queue_length(&shape);
        let known_shortage = self.known_shortage(&shape);
        let agent = if quota.is_some() || ahead > 0 || known_shortage.is_some() {
            None // queued sandboxes go first
        } else {
            let preferred =
                Preference { can_wait: timeout.is_some(), ..Preference::new(context, &spec.template) };
            place(self.state(), &shape, preferred, None)
        };
        let constraints = Constraints::new(context);
        let lacks_store = agent.is_none() && waits_for_store(self.state(), &shape, constraints);
        if lacks_store && spec.template.is_warm() {
            return Err(Rejection::FailedPrecondition(NO_STORE.to_owned()));
        }
        if agent.is_none() && spec.template.is_warm() {
            // The template's users can read this, and the queue counts the sandboxes of all namespaces.
            return Err(Rejection::NoCapacity(Shortage {
                waiting: 0,
                ..shortage_under(self.state(), &shape, constraints)
            }));
        }
        // Housekeeping evicts for a sandbox that joins a queue.
        let may_evict = agent.is_none()
            && quota.is_none()
            && (ahead == 0 || timeout.is_none())
            && known_shortage.is_none()
            && self.state().unconfirmed_restore().is_none();
        let victims =
            may_evict.then(|| instances_to_evict(self.state(), &shape, constraints, false)).flatten();
        let wait =
            timeout.or(victims.as_ref().map(|_| EVICTION_TIMEOUT)).or(lacks_store.then_some(STORE_TIMEOUT));
        if agent.is_none() && wait.is_none() {
            return Err(Rejection::NoCapacity(
                known_shortage.unwrap_or_else(|| self.find_shortage(&shape, constraints)),
            ));
        }
        if agent.is_none() {
            self.check_queue(&shape)?;
        }
        let queue = queue.filter(|_| agent.is_none());
        if let Some(timeout) = queue {
            self.require_suitable_agent(&shape)?;
            // A relative lifetime must not run out in the queue.
            if !matches!(create.expiry, Some(Expiry::At(_))) {
                expire_time = expire_time.map(|time| time.plus(timeout));
            }
        }
        let id = match spec.mode {
            Mode::Fast => SandboxId::fast(&spec.name, created),
            Mode::Strong => SandboxId::Strong(context.new_uuid()),
        };
        self.require_free_id(&id)?;
        let reason = match (quota_wait, agent) {
            (Some(wait), _) => wait.reason,
            (None, Some(_)) => String::new(),
            (None, None) if victims.is_some() => "warm instances are giving way to it".to_owned(),
            (None, None) if lacks_store => NO_STORE.to_owned(),
            (None, None) => self.why_it_waits(&shape, ahead, Constraints::new(context)),
        };
        let may_wait = agent.is_none() || self.state().cluster_version() >= KEPT_SETTINGS_SINCE;
        let wait_until = wait.filter(|_| may_wait).map(|nanos| created.plus(nanos));
        let kind = EventKind::SandboxCreated(SandboxCreated::from_create(
            create,
            spec.clone(),
            expire_time,
            wait_until,
        ));
        let subject = Subject::of_sandbox(&id, &spec.name, None);
        let revision = self.state().revision() + 1;
        let first = cause.next_event(subject.clone(), 0, kind, reason);
        if let Some(agent) = agent {
            let subject = Subject { agent: Some(agent.spec.agent_id.clone()), ..subject };
            let second = cause.next_event(
                subject,
                revision,
                allocated(agent, spec, &shape, 1, revision),
                String::new(),
            );
            self.push_all([first, second]);
        } else if quota.is_some() || queue.is_some() {
            let kind = EventKind::SandboxQueued {
                wait: Wait { quota, undo: queue.map(|_| Undo::Remove) },
                until: wait_until,
            };
            let second = cause.next_event(subject, revision, kind, first.header.reason.clone());
            self.push_all([first, second]);
        } else {
            self.push_all([first]);
        }
        if spec.template.volumes.is_some() {
            let sandbox = self.state().sandbox(&id).expect("the sandbox was just created").clone();
            self.push_consequences(cause, &sandbox);
        }
        self.evict(&victims.unwrap_or_default());
        Ok(id)
    }

    /// Computes the shortage only for the head of a queue, because that scans all agents.
    fn why_it_waits(&self, shape: &Shape, ahead: usize, constraints: Constraints<'_>) -> String {
        if ahead == 0 {
            let shortage = shortage_under(self.state(), shape, constraints);
            return format!("{}: {shortage}", shortage.summary());
        }
        if self.caller_is_confined() {
            return "no agent has room".to_owned();
        }
        format!("no agent has room: {ahead} of the same shape wait already")
    }
}

impl SandboxCreated {
    fn from_create(
        create: &CreateSandbox,
        spec: SandboxSpec,
        expire_time: Option<Timestamp>,
        wait_until: Option<Timestamp>,
    ) -> Box<Self> {
        let CreateSandbox { failure_policy, recovery_timeout_seconds, .. } = *create;
        let labels = create.labels.clone();
        Box::new(Self {
            spec,
            labels,
            expire_time,
            failure_policy,
            recovery_timeout_seconds,
            reservation: None,
            wait_until,
        })
    }
}

impl Expiry {
    /// The expiry time of a sandbox created at `created`.
    pub(super) fn time(self, created: Timestamp, timeline: &Timeline) -> Result<Timestamp, Rejection> {
        let now = timeline.real_time(created);
        match self {
            Self::After(nanos) => Ok(created.plus(nanos)),
            Self::At(time) if time > now => Ok(timeline.cluster_time(time)),
            Self::At(time) => {
                let past = now.0.saturating_sub(time.0) / SECOND;
                Err(Rejection::invalid(
                    "expire_time",
                    format!("must be in the future, but is {past} s in the past"),
                ))
            }
        }
    }
}
