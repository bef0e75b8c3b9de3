//! Creating a sandbox from the files and memory of another.
//!
//! Volumes are copied from their checkpoints. The root file system of a container without a disk arrives as an image,
//! which a control node has had the source's agent upload.

use crate::command::{CreateSandbox, Expiry, Target};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::decide::sandbox::stop::Queueing;
use crate::decide::volumes::MachineCopy;
use crate::draft::{Cause, Draft};
use crate::event::{EnvChange, EventKind};
use crate::fleet::capabilities::Capabilities;
use crate::image_name::ClusterImage;
use crate::rejection::Rejection;
use crate::spec::shared_spec::SharedSpec;
use crate::spec::{Mode, RUNTIME_CLASS_LABEL, SandboxSpec};
use crate::state::{Phase, RootFiles, Sandbox};
use crate::status::cause::CauseKind;
use crate::status::legacy_reasons::FORK;
use crate::values::ids::SandboxName;
use crate::version::{COMMITS_SINCE, KEPT_FILES_SINCE};
use crate::volume::{Fork, ForkMemory, VolumeKind};

const NO_VOLUME: &str = "it has no home or disk to copy; create it with --home or --disk";
const NOT_UPLOADED: &str = "its files are not in the volume store yet; `sandkeeper explain` shows why";

impl Fork {
    /// Whether it gets the root file system of this source as an image, because no copied volume has it.
    pub fn copies_root(&self, source: &SharedSpec) -> bool {
        let has_disk = RootFiles::from_spec(source) == RootFiles::Disk;
        !source.image.is_empty() && !has_disk && (source.mounts().is_empty() || self.files_only.is_some())
    }
}

impl Draft {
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
        if fork.copies_root(&source.spec.template) && fork.image.is_none() {
            self.check_commit(&source)?;
        }
        match fork.memory {
            Some(_) if source.status.is_suspended() && !source.is_saving() => {
                return refused(format!("it is {}; fork only its files instead", source.status.reason));
            }
            Some(ForkMemory::Save) => {
                if source.status.phase == Phase::Running && source.status.suspension.is_none() {
                    self.push_sandbox(
                        cause,
                        &source,
                        EventKind::SandboxSuspended,
                        CauseKind::Fork.with(FORK),
                    );
                }
                return Ok(self.sandbox_outcome(&source, self.state().revision()));
            }
            Some(ForkMemory::Copy) if self.state().has_memory_outside_store(&source) => {
                return refused("it was resumed before its memory was copied; try again".to_owned());
            }
            Some(ForkMemory::Copy) if self.state().has_root_outside_store(&source) => {
                return refused(NOT_UPLOADED.to_owned());
            }
            _ => {}
        }
        let spec = &*source.spec;
        let status = &source.status;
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
            expiry: fork
                .ttl
                .or(resume_ttl)
                .map(Expiry::After)
                .or(status.expire_time.map(|time| Expiry::At(self.state().timeline().real_time(time)))),
            failure_policy: status.failure_policy,
            recovery_timeout_seconds: status.recovery_timeout_seconds,
            wait: fork.wait,
            queue: fork.queue,
        };
        // These describe the source's own past, which a fork does not inherit.
        let template = create.spec.template_mut();
        template.origin = None;
        template.job = None;
        template.job_needs = None;
        template.lifetime_end = None;
        template.run_limit = None;
        template.layer = None;
        template.lost_files = None;
        if let Some(envs) = &fork.envs {
            if let Some(principal) = &self.principal {
                // Variables such as LD_PRELOAD decide what runs.
                self.state().may_enter(principal, &source)?;
            }
            let change = EnvChange { set: envs.clone(), ..EnvChange::default() };
            create.spec.template = change.applied_to(&create.spec.template).into();
        }
        let id = self.attempt(|draft| {
            let mut root = spec.template.kept_files.clone();
            if let Some(content) = &fork.image {
                let namespace = spec.name.namespace.clone();
                draft.put_image(&mut cause.consequence(), &namespace, content, &[])?;
                root = Some(Box::new(ClusterImage { namespace, digest: content.digest }));
            }
            if let Some(root) = root {
                draft.replace_image(create.spec.template_mut(), root);
            }
            let machine = match (&fork.image, fork.files_only) {
                (Some(_), _) => MachineCopy::Nothing,
                (None, Some(())) => MachineCopy::Files,
                (None, None) => MachineCopy::Memory,
            };
            let mounts = draft.copy_volumes(cause, &source, &create.spec.name, machine, context)?;
            if fork.memory.is_some() && status.is_suspended_for_fork() {
                draft.start(&mut cause.consequence(), &source, Queueing::ForCapacity, context)?;
            }
            if fork.stopped.is_some() {
                return draft.add_stopped(cause, &create, mounts);
            }
            draft.add_with_mounts(cause, &create, mounts, context)
        })?;
        Ok(self.created_outcome(&id))
    }

    fn replace_image(&self, spec: &mut SharedSpec, image: Box<ClusterImage>) {
        spec.image = format!("{}@{}", spec.image.split('@').next().unwrap_or_default(), image.digest);
        // This keeps it from an older agent, which would leave out the nested containers in the image.
        let is_nested = spec.options().has_nesting() && self.state().cluster_version() >= KEPT_FILES_SINCE;
        spec.kept_files = is_nested.then(|| image.clone());
        spec.cluster_image = Some(image);
    }

    /// Fails if a fork cannot get the root file system of a source without a disk.
    fn check_commit(&self, source: &Sandbox) -> Result<(), Rejection> {
        let state = self.state();
        let spec = &source.spec.template;
        let needed =
            if spec.options().has_nesting() { Capabilities::KEEP_FILES } else { Capabilities::COMMIT };
        let cannot = |why: &str| format!("cannot fork {}: {why}", source.spec.name);
        let why = match source.status.phase {
            _ if state.cluster_version() < COMMITS_SINCE || spec.is_one_off() => NO_VOLUME,
            _ if state.root_at_rest(source).is_some() && state.has_root_outside_store(source) => NOT_UPLOADED,
            _ if state.root_at_rest(source).is_some() => return Ok(()),
            _ if state.saved_memory(source).is_some() => {
                "its files are saved with its memory; resume it first"
            }
            Phase::Failed if source.readable_layer().is_some() && state.can_keep_layer(source) => {
                return Ok(());
            }
            Phase::Pending | Phase::Stopping | Phase::Stopped if spec.layer.is_some() => return Ok(()),
            Phase::Stopping if spec.kept_files.is_some() => return Ok(()),
            Phase::Allocated | Phase::Running if !state.holder_offers(source, needed) => {
                let why = cannot(&format!(
                    "it has no disk, and its agent lacks the capability {needed:?}; use an agent with `--runtime oci`, or \
                     create it with --disk"
                ));
                let is_typed = state.cluster_version() >= KEPT_FILES_SINCE;
                return Err(if is_typed {
                    Rejection::NeedsDisk(why)
                } else {
                    Rejection::FailedPrecondition(why)
                });
            }
            Phase::Running
                if needed == Capabilities::KEEP_FILES && state.cluster_version() < KEPT_FILES_SINCE =>
            {
                "its nested containers can be copied only from cluster version 18 on; finish the upgrade, or create it with --disk"
            }
            // Unless it runs, its files are those of its image, or its kept ones.
            Phase::Running | Phase::Pending | Phase::Stopped => return Ok(()),
            Phase::Allocated => "it is starting; wait until it is running",
            phase => &format!("it is {}, and has no disk that keeps its files", phase.as_str()),
        };
        Err(Rejection::FailedPrecondition(cannot(why)))
    }
}

/// Checks that a sandbox can be forked, apart from its checkpoints.
///
/// # Errors
/// If it cannot.
pub fn check_forkable(source: &Sandbox) -> Result<(), Rejection> {
    let template = &source.spec.template;
    let why = match template.mounts().iter().find(|mount| mount.kind == VolumeKind::Named) {
        _ if source.status.phase == Phase::Terminating => "it is being terminated".to_owned(),
        _ if template.mounts().is_empty() && template.image.is_empty() => NO_VOLUME.to_owned(),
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
