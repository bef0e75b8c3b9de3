//! The volumes of a new sandbox, for a create and for a fork.

use std::collections::BTreeSet;

use sandkeeper_failpoints::{Bug, planted};

use crate::command::{CreateSandbox, Expiry, Target};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::decide::stop::Queueing;
use crate::draft::{Cause, Draft};
use crate::event::{EnvChange, EventKind};
use crate::ids::SandboxName;
use crate::limits::Violation;
use crate::rejection::Rejection;
use crate::spec::{Mode, RUNTIME_CLASS_LABEL, SandboxSpec};
use crate::state::{FORK_REASON, Phase, Sandbox};
use crate::volume::{
    Fork, ForkMemory, HOME_PATH, MAX_MOUNTS, Mount, VolumeEvent, VolumeKind, VolumeName, VolumeRequests,
    check_path, machine_volume_bytes,
};

impl Draft {
    /// Looks up the named volumes of a create, and creates its own volumes. May fail after it has added events.
    pub(in crate::decide) fn prepare_mounts(
        &mut self,
        cause: &Cause,
        spec: &SandboxSpec,
        requests: &VolumeRequests,
        context: &mut dyn DecisionContext,
    ) -> Result<Vec<Mount>, Rejection> {
        let paths = check_requests(spec, requests)?;
        let namespace = &spec.name.namespace;
        let mut mounts = Vec::new();
        for (request, path) in requests.mounts.iter().zip(paths) {
            let (base, kind) = (request.volume.clone(), VolumeKind::Named);
            let volume =
                self.volume_named(&VolumeName { namespace: namespace.clone(), base: base.clone(), kind })?;
            if !planted(Bug::AttachNotExclusive) {
                self.require_free(&volume)?;
            }
            mounts.push(Mount { volume: volume.id, base, kind, path, read_only: request.read_only });
        }
        // A home from another namespace's template starts from that namespace's snapshot.
        let origin = spec.template.origin.as_ref();
        let snapshots = origin.and_then(|origin| origin.namespace.as_ref()).unwrap_or(namespace);
        for (kind, size_field, request) in [
            (VolumeKind::Home, "home.size_bytes", &requests.home),
            (VolumeKind::Disk, "disk.size_bytes", &requests.disk),
        ] {
            let Some(request) = request else { continue };
            let name = owned_name(&spec.name, kind);
            let created =
                self.new_volume(snapshots, size_field, request.size_bytes, request.from.as_ref())?;
            mounts.push(self.create_owned(cause, name, created, String::new(), context)?);
        }
        if self.state().runs_as_vm(&spec.template) {
            let size_bytes =
                machine_volume_bytes(spec.template.resources.memory_bytes, requests.disk.is_some())
                    .map_err(|why| Rejection::invalid("resources.memory_bytes", why))?;
            let created = VolumeEvent::Created { size_bytes, snapshot: None, head: None, cached_on: None };
            let name = owned_name(&spec.name, VolumeKind::Machine);
            mounts.push(self.create_owned(cause, name, created, String::new(), context)?);
        } else {
            self.require_unmarked(&mounts)?;
        }
        // A disk comes first, and a parent directory before its children.
        mounts.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(mounts)
    }

    /// Fails if the host must not mount one of these volumes.
    fn require_unmarked(&self, mounts: &[Mount]) -> Result<(), Rejection> {
        let mut volumes = mounts.iter().filter_map(|mount| self.state().volume(&mount.volume));
        let Some(volume) = volumes.find(|volume| volume.vm_written.is_some()) else { return Ok(()) };
        let what = match &volume.snapshot {
            Some((_, snapshot)) if volume.name.kind != VolumeKind::Named => format!("snapshot {snapshot}"),
            _ => format!("volume {}", volume.name.short()),
        };
        Err(Rejection::FailedPrecondition(format!(
            "{what} was written by a virtual machine, so it is not safe to mount for a container or a process; use it with \
             `--runtime-class qemu`, or copy its files out with `sandkeeper cp`"
        )))
    }

    /// Creates copies of a sandbox's volumes for a new one, with its memory if that is saved in the store. May fail after
    /// it has added events.
    pub(in crate::decide) fn copy_volumes(
        &mut self,
        cause: &Cause,
        source: &Sandbox,
        copy: &SandboxName,
        context: &mut dyn DecisionContext,
    ) -> Result<Vec<Mount>, Rejection> {
        let with_memory = self.state().is_saved_in_store(source);
        let mut mounts = Vec::new();
        for volume in self.state().volumes_of(source).cloned().collect::<Vec<_>>() {
            let is_copied = with_memory || volume.name.kind != VolumeKind::Machine;
            let head = if is_copied { self.head_to_copy(&volume)? } else { None };
            let cached_on = volume.cached_on.filter(|_| is_copied);
            let created =
                VolumeEvent::Created { size_bytes: volume.size_bytes, snapshot: None, head, cached_on };
            let reason = format!("forked from {}", volume.name.short());
            let mount =
                self.create_owned(cause, owned_name(copy, volume.name.kind), created, reason, context)?;
            if let Some(memory) = volume.memory.filter(|_| with_memory) {
                self.push_volume(
                    &mut cause.consequence(),
                    &mount.volume,
                    None,
                    None,
                    VolumeEvent::MemorySaved(memory),
                    "",
                );
            }
            mounts.push(mount);
        }
        Ok(mounts)
    }

    fn create_owned(
        &mut self,
        cause: &Cause,
        name: VolumeName,
        created: VolumeEvent,
        reason: String,
        context: &mut dyn DecisionContext,
    ) -> Result<Mount, Rejection> {
        let (base, kind) = (name.base.clone(), name.kind);
        // The request is remembered by the event that creates the sandbox.
        let volume = self.push_new_volume(&mut cause.consequence(), name, created, reason, context)?;
        let path = if kind == VolumeKind::Home { HOME_PATH } else { "" };
        Ok(Mount { volume, base, kind, path: path.to_owned(), read_only: false })
    }

    pub(in crate::decide) fn fork_sandbox(
        &mut self,
        cause: &mut Cause,
        source: &Target,
        fork: &Fork,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        let source = self.owned_target(source)?;
        check_forkable(&source)?;
        let refused =
            |why| Err(Rejection::FailedPrecondition(format!("cannot fork {}: {why}", source.spec.name)));
        match fork.memory {
            Some(_) if source.status.is_suspended() && !source.is_saving() => {
                return refused(format!(
                    "it is {}; fork it from its last checkpoint instead",
                    source.status.reason
                ));
            }
            Some(ForkMemory::Save) => {
                if source.status.phase == Phase::Running && source.status.suspension.is_none() {
                    self.push_sandbox(cause, &source, EventKind::SandboxSuspended, FORK_REASON);
                }
                return Ok(self.answer_about(&source, self.state().revision()));
            }
            Some(ForkMemory::Copy) if self.state().has_memory_outside_store(&source) => {
                return refused("it was resumed before its memory was copied; try again".to_owned());
            }
            _ => {}
        }
        let (spec, status) = (&*source.spec, &source.status);
        let name = SandboxName { namespace: spec.name.namespace.clone(), name: fork.name.clone() };
        // A label that was changed after the source's creation must not give the fork another runtime class.
        let has_class_label =
            status.labels.get(RUNTIME_CLASS_LABEL).is_some() && !spec.template.image.is_empty();
        let labels =
            if has_class_label { self.state().labels_for_agent(&source) } else { status.labels.clone() };
        let resume_ttl =
            source.expiry_policy().filter(|_| status.is_paused()).map(|policy| policy.resume_ttl);
        let mut create = CreateSandbox {
            spec: SandboxSpec { name, mode: Mode::Fast, request_id: fork.request_id.clone(), ..spec.clone() },
            volumes: None,
            from_template: None,
            labels,
            expiry: fork.ttl.or(resume_ttl).map(Expiry::After).or(status.expire_time.map(Expiry::At)),
            failure_policy: status.failure_policy,
            recovery_timeout_seconds: status.recovery_timeout_seconds,
            wait: fork.wait,
            queue: fork.queue,
        };
        let template = create.spec.template_mut();
        (template.origin, template.job, template.job_needs, template.lifetime_end) = (None, None, None, None);
        template.run_limit = None;
        if let Some(envs) = &fork.envs {
            if let Some(principal) = &self.principal {
                // Variables such as LD_PRELOAD decide what runs.
                self.state().may_enter(principal, &source)?;
            }
            let change = EnvChange { set: envs.clone(), ..EnvChange::default() };
            create.spec.template = change.applied_to(&create.spec.template).into();
        }
        let id = self.attempt(|draft| {
            let mounts = draft.copy_volumes(cause, &source, &create.spec.name, context)?;
            if fork.memory.is_some() && status.is_suspended_for_fork() {
                draft.start(&mut cause.consequence(), &source, Queueing::ForCapacity, context)?;
            }
            if fork.stopped.is_some() {
                return draft.make_stopped(cause, &create, mounts);
            }
            draft.make_with_mounts(cause, &create, mounts, context)
        })?;
        Ok(self.answer_created(&id))
    }
}

fn owned_name(sandbox: &SandboxName, kind: VolumeKind) -> VolumeName {
    VolumeName { namespace: sandbox.namespace.clone(), base: sandbox.name.clone(), kind }
}

/// Checks that a sandbox can be forked, apart from its checkpoints.
///
/// # Errors
/// If it cannot.
pub fn check_forkable(source: &Sandbox) -> Result<(), Rejection> {
    let template = &source.spec.template;
    let why = match template.mounts().iter().find(|mount| mount.kind == VolumeKind::Named) {
        _ if source.status.phase == Phase::Terminating => "it is being terminated".to_owned(),
        _ if template.mounts().is_empty() => {
            "it has no home or disk to copy; create it with --home or --disk".to_owned()
        }
        Some(named) => format!(
            "it has the named volume {}, which only one sandbox can hold; create the new sandbox from snapshots instead",
            named.base
        ),
        None if !template.network.host_ports.is_empty() => {
            "it has fixed host ports, which the new sandbox would compete for".to_owned()
        }
        None => return Ok(()),
    };
    Err(Rejection::FailedPrecondition(format!("cannot fork {}: {why}", source.spec.name)))
}

/// Returns the normalized path of each named volume, or every violation.
fn check_requests(spec: &SandboxSpec, requests: &VolumeRequests) -> Result<Vec<String>, Rejection> {
    if requests.mounts.len() > MAX_MOUNTS {
        let text = format!("must have at most {MAX_MOUNTS} volumes, has {}", requests.mounts.len());
        return Err(Rejection::invalid("volumes", text));
    }
    let mut violations = Vec::new();
    let (mut paths, mut names) = (Vec::new(), BTreeSet::new());
    for (index, request) in requests.mounts.iter().enumerate() {
        let mut violated =
            |field: &str, text| violations.push(Violation::new(format!("volumes[{index}].{field}"), text));
        if !names.insert(&request.volume) {
            violated("volume", format!("{} is listed twice", request.volume));
        }
        match check_path(&request.path) {
            Ok(path) if paths.contains(&path) => violated("path", format!("{path} is listed twice")),
            Ok(path) if requests.home.is_some() && (path == HOME_PATH || path == "/home") => {
                violated("path", format!("{path} conflicts with the home at {HOME_PATH}"));
            }
            Ok(path) => paths.push(path),
            Err(why) => violated("path", why),
        }
    }
    if let Some(disk) = &requests.disk {
        let problems = [
            (
                spec.template.image.is_empty(),
                "requires an image, because it holds a container's writable layer",
            ),
            (spec.read_only_root, "cannot be combined with a read-only root file system"),
            (disk.from.is_some(), "cannot start from a snapshot; fork a sandbox that has a disk instead"),
        ];
        violations.extend(
            problems.iter().filter(|(found, _)| *found).map(|(_, text)| Violation::new("disk", *text)),
        );
    }
    if violations.is_empty() { Ok(paths) } else { Err(Rejection::Invalid(violations)) }
}
