//! The volumes of a new sandbox, for a create and for a fork.

use std::collections::BTreeSet;

use sandkeeper_failpoints::{Bug, planted};

use crate::context::DecisionContext;
use crate::draft::{Cause, Draft};
use crate::limits::Violation;
use crate::rejection::Rejection;
use crate::spec::SandboxSpec;
use crate::state::Sandbox;
use crate::values::ids::SandboxName;
use crate::volume::{
    HOME_PATH, MAX_MOUNTS, Mount, VolumeEvent, VolumeKind, VolumeName, VolumeRequests, check_path,
    machine_volume_bytes,
};

/// The most that a new sandbox gets of its source's machine volume.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::decide) enum MachineCopy {
    Nothing,
    Files,
    /// The memory with the files.
    Memory,
}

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
            let base = request.volume.clone();
            let kind = VolumeKind::Named;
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
        let is_vm = self.state().runs_as_vm(&spec.template);
        if !is_vm {
            self.require_not_vm_written(&mounts)?;
        }
        if is_vm || spec.template.options().saves_memory() {
            let size_bytes =
                machine_volume_bytes(spec.template.resources.memory_bytes, requests.disk.is_some(), is_vm)
                    .map_err(|why| Rejection::invalid("resources.memory_bytes", why))?;
            let created = VolumeEvent::Created { size_bytes, snapshot: None, head: None, cached_on: None };
            let name = owned_name(&spec.name, VolumeKind::Machine);
            mounts.push(self.create_owned(cause, name, created, String::new(), context)?);
        }
        // A disk comes first, and a parent directory before its children.
        mounts.sort_by(|a, b| a.path.cmp(&b.path));
        Ok(mounts)
    }

    /// Fails if the host must not mount one of these volumes.
    fn require_not_vm_written(&self, mounts: &[Mount]) -> Result<(), Rejection> {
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

    /// Creates copies of a sandbox's volumes for a new one, with its memory if that is wanted and saved in the store. May
    /// fail after it has added events.
    pub(in crate::decide) fn copy_volumes(
        &mut self,
        cause: &Cause,
        source: &Sandbox,
        copy: &SandboxName,
        machine: MachineCopy,
        context: &mut dyn DecisionContext,
    ) -> Result<Vec<Mount>, Rejection> {
        let with_memory = machine == MachineCopy::Memory && self.state().can_copy_memory(source);
        let with_root = machine != MachineCopy::Nothing
            && self.state().volume_with_root(source).is_some_and(|volume| !volume.is_ahead_of_store());
        let mut mounts = Vec::new();
        for volume in self.state().volumes_of(source).cloned().collect::<Vec<_>>() {
            // The copy always gets a machine volume if its source has one, but it may be empty.
            let is_copied = with_memory || with_root || volume.name.kind != VolumeKind::Machine;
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
        let base = name.base.clone();
        let kind = name.kind;
        // The request is remembered by the event that creates the sandbox.
        let volume = self.push_new_volume(&mut cause.consequence(), name, created, reason, context)?;
        let path = if kind == VolumeKind::Home { HOME_PATH } else { "" };
        Ok(Mount { volume, base, kind, path: path.to_owned(), read_only: false })
    }
}

fn owned_name(sandbox: &SandboxName, kind: VolumeKind) -> VolumeName {
    VolumeName { namespace: sandbox.namespace.clone(), base: sandbox.name.clone(), kind }
}

/// Returns the normalized path of each named volume, or every violation.
fn check_requests(spec: &SandboxSpec, requests: &VolumeRequests) -> Result<Vec<String>, Rejection> {
    if requests.mounts.len() > MAX_MOUNTS {
        let text = format!("must have at most {MAX_MOUNTS} volumes, has {}", requests.mounts.len());
        return Err(Rejection::invalid("volumes", text));
    }
    let mut violations = Vec::new();
    let mut paths = Vec::new();
    let mut names = BTreeSet::new();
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
            Err(why) => violated("path", why.to_string()),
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
