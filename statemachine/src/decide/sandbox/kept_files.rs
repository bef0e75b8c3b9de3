//! Stopping a sandbox without losing its files.
//!
//! A container that has its root file system on no volume takes three decisions: it is frozen, its commit is recorded,
//! and it is stopped. Its agent therefore removes the files only once they are in the store, whatever fails in between.

use crate::command::Target;
use crate::decide::Outcome;
use crate::decide::sandbox::stop::check_stoppable;
use crate::draft::{Cause, Draft};
use crate::event::EventKind;
use crate::fleet::capabilities::Capabilities;
use crate::image::ImageContent;
use crate::image_name::ClusterImage;
use crate::rejection::Rejection;
use crate::state::{Phase, RootFiles, Sandbox};
use crate::status::cause::{CauseKind, SaveState};

impl Draft {
    pub(in crate::decide) fn stop_keeping_files(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        grace: Option<i64>,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.owned_target(&Target { expected_revision: None, ..target.clone() })?;
        let progress = sandbox.status.cause();
        // The earlier steps have changed the revision.
        let is_committed = sandbox.status.is_suspended() && progress.save == SaveState::FilesKept;
        if progress.kind != CauseKind::KeepingFiles && !is_committed {
            self.target(target)?;
        }
        check_stoppable(&sandbox, grace)?;
        self.check_keepable(&sandbox)?;
        let has_option = sandbox.spec.template.options().keeps_files();
        if has_option || !self.state().needs_commit(&sandbox) {
            self.keep_layer(cause, &sandbox, false);
            return Ok(self.stop(cause, &sandbox, grace));
        }
        if is_committed && self.state().can_keep_layer(&sandbox) {
            // What it writes during a grace period is copied afterwards.
            let is_killed = grace.or(sandbox.spec.lifecycle.termination_grace) == Some(0);
            self.keep_layer(cause, &sandbox, is_killed);
            return Ok(self.stop(cause, &sandbox, grace));
        }
        if is_committed {
            // Whatever it wrote during a grace period would be lost.
            return Ok(self.stop(cause, &sandbox, grace.or(Some(0))));
        }
        self.state().volume_store().ok_or(Rejection::NoVolumeStore)?;
        self.require_freezer(&sandbox)?;
        if let Some(principal) = &self.principal {
            self.state().may_enter(principal, &sandbox)?;
        }
        if !sandbox.status.stays_suspended() && progress.kind != CauseKind::KeepingFiles {
            let reason = CauseKind::KeepingFiles.with("suspended while a stop copies its files");
            // The request is remembered only when it is complete.
            self.push_sandbox(&mut cause.consequence(), &sandbox, EventKind::SandboxSuspended, reason);
        }
        Ok(self.sandbox_outcome(&sandbox, self.state().revision()))
    }

    /// Fails if the next generation could not get all files of this one.
    fn check_keepable(&self, sandbox: &Sandbox) -> Result<(), Rejection> {
        let state = self.state();
        let spec = &sandbox.spec.template;
        let status = &sandbox.status;
        let root = RootFiles::from_spec(spec);
        let cannot = |why: &str| format!("cannot keep the files of {}: {why}", sandbox.spec.name);
        let lacks_agent =
            sandbox.holder().is_some() && !state.holder_offers(sandbox, Capabilities::KEEP_FILES);
        let why = match status.phase {
            _ if spec.is_one_off() => "it runs a job or a build",
            _ if root == RootFiles::Disk || spec.options().keeps_files() => return Ok(()),
            _ if spec.image.is_empty() || spec.has_vm_volumes() || lacks_agent => {
                return Err(Rejection::NeedsDisk(cannot(
                    "only a container on a current agent with `--runtime oci` keeps them without a disk; create it with \
                     --disk, or use a plain stop, which keeps its volumes",
                )));
            }
            Phase::Stopping | Phase::Stopped if status.ever_ran && !state.has_kept_files(sandbox) => {
                "it was already stopped without them"
            }
            _ if state.volume_with_root(sandbox).is_some() => return Ok(()),
            Phase::Allocated | Phase::Failed if state.can_keep_layer(sandbox) => return Ok(()),
            // Its command may have been writing for long.
            Phase::Allocated if sandbox.spec.lifecycle.readiness.is_some() => {
                "it is starting; wait until it is running"
            }
            Phase::Failed if status.running_since.is_none() && status.exit_code.is_none() => return Ok(()),
            Phase::Lost => "they are on its agent, which is lost; wait until the agent reconnects",
            Phase::Failed => "it has exited, and only those of a running container can be copied",
            _ => return Ok(()),
        };
        Err(Rejection::FailedPrecondition(cannot(why)))
    }

    /// Fails if a sandbox cannot get the option `keep_files`.
    pub(in crate::decide) fn check_always_keepable(&self, sandbox: &Sandbox) -> Result<(), Rejection> {
        let spec = &sandbox.spec.template;
        let cannot = |why: &str| format!("cannot keep the files of {}: {why}", sandbox.spec.name);
        if spec.is_one_off() {
            return Err(Rejection::FailedPrecondition(cannot("it runs a job or a build")));
        }
        let lacks_agent = sandbox.holder().is_some() && !self.state().agent_keeps_layers(sandbox);
        if RootFiles::from_spec(spec) != RootFiles::Disk
            && (spec.image.is_empty() || spec.has_vm_volumes() || lacks_agent)
        {
            return Err(Rejection::NeedsDisk(cannot(
                "only a container on a current agent with `--runtime oci` keeps them without a disk; create it with --disk",
            )));
        }
        Ok(())
    }

    pub(in crate::decide) fn keep_files(
        &mut self,
        cause: &mut Cause,
        target: &Target,
        content: &ImageContent,
    ) -> Result<Outcome, Rejection> {
        let sandbox = self.owned_target(target)?;
        let name = &sandbox.spec.name;
        let is_at_rest = sandbox.has_uncopied_layer();
        if !is_at_rest && !self.state().awaits_commit(&sandbox) {
            return Err(Rejection::FailedPrecondition(format!("{name} is not frozen for a commit")));
        }
        self.put_image(cause, &name.namespace, content, &[])?;
        let image = ClusterImage { namespace: name.namespace.clone(), digest: content.digest };
        let reason = format!("its files are kept in image {}", image.digest);
        self.push_sandbox(cause, &sandbox, EventKind::SandboxFilesKept(Some(image.into())), reason);
        if is_at_rest {
            self.set_layer_copied(cause, &sandbox, true);
        }
        // The earlier copy must not count towards the quota until the next collection.
        if let Some(earlier) = &sandbox.spec.template.kept_files {
            self.collect_image(cause, earlier);
        }
        Ok(self.sandbox_outcome(&sandbox, self.state().revision()))
    }
}
