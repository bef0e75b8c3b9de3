//! Executes a plan, one step at a time. Everything here blocks.

mod cache_mounts;
mod copy;
mod downloads;
mod gzip;
mod inputs;
mod mount_points;
mod run;
mod snapshot;
mod workspace;

use std::io;
use std::path::Path;
use std::sync::Arc;

use sandkeeper_dockerfile::error::{BuildError, Result, because};
use sandkeeper_dockerfile::plan::{Action, MountKind, Plan, Stage, Step, plan};
use sandkeeper_proto::v1::{BuildFailure, BuildLogKind, BuildRecipe, BuildResult, BuildSecrets, BuildTask};

use self::downloads::Downloads;
use self::inputs::Inputs;
use self::snapshot::Snapshot;
use self::workspace::{Workspace, WritableLayer};
use crate::cache::{Cache, Entry, Scratch, Value};
use crate::files::write_layer;
use crate::host::Host;
use crate::log::Log;

const MAX_FAILURE_BYTES: usize = 4 << 10;
/// How much of an instruction a failure repeats.
const MAX_QUOTED_BYTES: usize = 200;

/// Builds an image in a namespace, publishes it with the log, and closes the log. Blocks.
///
/// The host enforces the task's timeout, and cancels a build by failing its calls. A build that is run again takes
/// the steps that [were done](Host::was_done) from the cache, even if its recipe turns the cache off.
pub fn build(task: &BuildTask, namespace: &str, host: &dyn Host, cache: &Cache, log: &Log) -> BuildResult {
    let workspace = Workspace { host, cache, log, namespace };
    let recipe = task.recipe.clone().unwrap_or_default();
    let secrets = task.secrets.clone().unwrap_or_default();
    let mut result = BuildResult::default();
    match (Builder { recipe: &recipe, secrets: &secrets, inputs: Inputs::new(workspace) }).build() {
        Ok(digest) => result.digest = digest,
        Err(error) => {
            let message = log.redact(&error.to_string(), MAX_FAILURE_BYTES);
            result.failure = Some(BuildFailure { message, line: error.line, exit_code: error.exit_code });
        }
    }
    if let Err(error) = cache.shrink_to_limit() {
        tracing::warn!(%error, "cannot shrink the build cache");
    }
    match workspace.publish("application/x-protobuf", &log.close()) {
        Ok(blob) => result.log = blob.digest,
        Err(error) => tracing::debug!(%error, "cannot upload the log of a build"),
    }
    result
}

struct Builder<'a> {
    recipe: &'a BuildRecipe,
    secrets: &'a BuildSecrets,
    inputs: Inputs<'a>,
}

impl Builder<'_> {
    fn build(mut self) -> Result<String> {
        let workspace = self.inputs.workspace;
        workspace.log.hide(self.secrets)?;
        // The planner pulls each base image through this, because its configuration affects later instructions.
        let metadata = |name: &str| {
            let parsed = serde_json::from_slice(self.inputs.image(name)?.base_config());
            parsed
                .map_err(|error| BuildError::new(format!("the configuration of {name} is invalid: {error}")))
        };
        let plan = plan(self.recipe, Some(&metadata))?;
        self.check_secrets(&plan)?;
        for name in &plan.unused_args {
            workspace.log.push(
                BuildLogKind::Warning,
                0,
                &format!("no ARG declares the build argument {name}"),
            );
        }
        for name in self.recipe.options.iter().flat_map(|options| &options.no_cache_stages) {
            if !plan.stages.iter().any(|stage| name.eq_ignore_ascii_case(&stage.name)) {
                workspace.log.push(
                    BuildLogKind::Warning,
                    0,
                    &format!("--no-cache-filter: the build has no stage {name}"),
                );
            }
        }
        for stage in &plan.stages {
            let prefix = if plan.stages.len() > 1 { format!("{} ", stage.name) } else { String::new() };
            let snapshot = self.stage(stage, &prefix)?;
            self.inputs.stages.push(snapshot);
        }
        let target = self.inputs.stages.pop().unwrap_or_default();
        Ok(target
            .publish(&plan.metadata, &self.recipe.options.clone().unwrap_or_default(), workspace)
            .map_err(|error| because("cannot store the image", &error))?)
    }

    fn check_secrets(&self, plan: &Plan) -> Result<()> {
        for step in plan.stages.iter().flat_map(|stage| &stage.steps) {
            let Action::Run(run) = &step.action else { continue };
            for mount in &run.mounts {
                if let MountKind::Secret { id, required: true, .. } = &mount.kind
                    && !self.secrets.files.contains_key(id)
                {
                    let message =
                        format!("the secret {id:?} is required; pass it with --secret id={id},src=FILE");
                    return Err(BuildError::new(message).at(step.line));
                }
            }
        }
        Ok(())
    }

    fn stage(&self, stage: &Stage, prefix: &str) -> Result<Snapshot> {
        let log = self.inputs.workspace.log;
        let mut snapshot = self.inputs.snapshot(&stage.base)?;
        let mut uncached = self.recipe.options.iter().flat_map(|options| &options.no_cache_stages);
        let is_uncached = uncached.any(|name| name.eq_ignore_ascii_case(&stage.name));
        for (step, number) in stage.steps.iter().zip(1..) {
            let text = step.text.split_whitespace().collect::<Vec<_>>().join(" ");
            let title = format!("[{prefix}{number}/{}] {text}", stage.steps.len());
            let failed = |error: BuildError| error.context(log.redact(&text, MAX_QUOTED_BYTES)).at(step.line);
            let result = self.step(step, &title, &snapshot, is_uncached).map_err(failed)?;
            // `FROM` has no entry in the image's history.
            if number > 1 {
                snapshot.push(step, result).map_err(|error| failed(error.into()))?;
            }
        }
        Ok(snapshot)
    }

    /// Returns the result of a step, from the cache if possible.
    fn step(&self, step: &Step, title: &str, parent: &Snapshot, is_uncached: bool) -> Result<Arc<Entry>> {
        let Workspace { host, cache, log, .. } = self.inputs.workspace;
        let mut downloads = Downloads::default();
        host.check(0)?;
        let is_forced = is_uncached || (1..=step.line).contains(&self.recipe.no_cache_from_line);
        // An error in the key is returned only after the log has the step's title.
        let key = self.key(step, parent, &mut downloads);
        let part = format!("{} {}", step.line, key.as_deref().unwrap_or_default());
        let was_done = host.was_done(&part);
        if let Some(result) =
            key.as_ref().ok().filter(|_| was_done || !is_forced).and_then(|key| cache.get(key))
        {
            host.charge(result.dir());
            if !was_done {
                log.push(BuildLogKind::CachedStep, step.line, title);
                host.record_done(&part);
            }
            return Ok(result);
        }
        log.push(BuildLogKind::Step, step.line, title);
        let key = key?;
        let scratch = self.execute(step, parent, &mut downloads, is_forced)?;
        let layer = write_layer(&scratch.files(), &scratch.blob(), crate::files::PackHost::Build(host))
            .map_err(|error| because("cannot write the layer", &error))?;
        let result = cache.put(key, scratch, layer.map_or(Value::Nothing, Value::Layer), is_forced)?;
        host.charge(result.dir());
        host.record_done(&part);
        Ok(result)
    }

    fn key(&self, step: &Step, parent: &Snapshot, downloads: &mut Downloads) -> io::Result<String> {
        let contents = match &step.action {
            // Its entry is empty, and lets the log tell new instructions from unchanged ones.
            Action::Configure => vec![step.text.clone()],
            Action::Workdir { .. } => Vec::new(),
            Action::Copy(copy) => copy::digests(copy, &self.inputs, downloads)?,
            Action::Run(run) => [run::digests(run, &self.inputs)?, self.run_settings()].concat(),
        };
        self.inputs.workspace.key("step", &(&parent.id, &step.action, contents))
    }

    /// The options that a command can observe.
    fn run_settings(&self) -> Vec<String> {
        let Some(options) = &self.recipe.options else { return Vec::new() };
        let limits =
            options.ulimits.iter().map(|(name, limit)| format!("{name} {} {}", limit.soft, limit.hard));
        let shm = (options.shm_bytes > 0).then(|| options.shm_bytes.to_string());
        limits.chain(shm).chain(options.extra_hosts.iter().cloned()).collect()
    }

    /// Returns the directory with the step's changes.
    fn execute(
        &self,
        step: &Step,
        parent: &Snapshot,
        downloads: &mut Downloads,
        is_forced: bool,
    ) -> Result<Scratch> {
        let workspace = self.inputs.workspace;
        let WritableLayer { scratch, root } = workspace.new_layer(&parent.lower)?;
        match &step.action {
            Action::Configure => {}
            Action::Workdir { path, user } => {
                let tree = workspace.mount(&root)?;
                let path = Path::new(path);
                if !tree.is_dir(path)? {
                    let owner =
                        (!user.is_empty()).then(|| tree.owner(user, &|text| workspace.warn(step.line, text)));
                    workspace.create_directories(&tree, path, owner.transpose()?, None)?;
                }
            }
            Action::Copy(copy) => copy::execute(copy, step.line, &root, &self.inputs, downloads)?,
            Action::Run(run) => run::execute(run, step.line, root, &self.inputs, self.secrets, is_forced)?,
        }
        Ok(scratch)
    }
}
