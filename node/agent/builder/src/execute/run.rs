//! Executes `RUN`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use sandkeeper_proto::v1::{BuildLogKind, BuildSecrets};

use super::inputs::Inputs;
use super::mount_points;
use crate::cache::{Scratch, Value};
use crate::error::{BuildError, Result, bail};
use crate::host::{Command, Mount, MountSource, RootFs};
use crate::log::Output;
use crate::plan::{Access, MountKind, Origin, Run, RunMount};

/// The digests of the files in bind mounts.
pub(super) fn digests(run: &Run, inputs: &Inputs<'_>) -> io::Result<Vec<String>> {
    let digest = |mount: &RunMount| match &mount.kind {
        MountKind::Bind { from, source } => Some(inputs.content_digest(from, source, false)),
        _ => None,
    };
    run.mounts.iter().filter_map(digest).collect()
}

pub(super) fn execute(
    run: &Run,
    line: u32,
    root: RootFs,
    inputs: &Inputs<'_>,
    secrets: &BuildSecrets,
    is_forced: bool,
) -> Result<()> {
    let command = Command {
        root,
        args: run.args.clone(),
        env: [&run.env[..], &run.proxies].concat(),
        user: run.user.clone(),
        working_dir: run.working_dir.clone(),
        mounts: Vec::new(),
        network: run.network,
    };
    let workspace = inputs.workspace;
    let mut setup =
        Setup { command, run, inputs, secrets, is_forced, temporary: Vec::new(), caches: Vec::new() };
    run.mounts.iter().try_for_each(|mount| setup.add(mount))?;
    setup.temporary.push(mount_points::prepare(&mut setup.command, workspace)?);
    let mut output = Output::new(workspace.log, line);
    let exit_code = workspace.host.run(&setup.command, &mut |bytes| output.write(bytes));
    let (tail, exit_code) = (output.finish(), exit_code?);
    for (key, directory) in setup.caches {
        if let Err(error) = workspace.cache.put(key, directory, Value::Nothing, true) {
            workspace.log.push(BuildLogKind::Warning, line, &format!("cannot keep a cache mount: {error}"));
        }
    }
    if exit_code == 0 {
        return Ok(());
    }
    let separator = if tail.is_empty() { "" } else { "; its output ends with:\n" };
    let mut error =
        BuildError::new(format!("the command failed with exit code {exit_code}{separator}{tail}"));
    error.exit_code = Some(exit_code);
    Err(error)
}

/// A command, and the directories that must outlive it.
struct Setup<'a> {
    command: Command,
    run: &'a Run,
    inputs: &'a Inputs<'a>,
    secrets: &'a BuildSecrets,
    /// The step ignores the cache, so it empties its cache mounts, unless an earlier step has.
    is_forced: bool,
    temporary: Vec<Scratch>,
    /// Cache mounts, with their keys. A parallel build gets an empty directory meanwhile.
    caches: Vec<(String, Scratch)>,
}

impl Setup<'_> {
    fn add(&mut self, mount: &RunMount) -> Result<()> {
        let workspace = self.inputs.workspace;
        if let MountKind::Secret { id, env: Some(name), .. } = &mount.kind
            && let Some(value) = self.secrets.files.get(id)
        {
            let Some(value) = str::from_utf8(value).ok().filter(|value| !value.contains('\0')) else {
                bail!("the secret {id:?} is not text; mount it as a file");
            };
            self.command.env.retain(|pair| pair.split('=').next() != Some(name));
            self.command.env.push(format!("{name}={value}"));
        }
        let Some(target) = mount.target.as_ref().map(PathBuf::from) else { return Ok(()) };
        let bind = |path| MountSource::Bind { path, read_only: mount.read_only };
        let source = match &mount.kind {
            MountKind::Tmpfs { bytes } => MountSource::Tmpfs { bytes: *bytes },
            MountKind::Script(text) => bind(self.file(text.as_bytes(), Access::root(0o755))?),
            MountKind::Secret { id, access, .. } => match self.secrets.files.get(id) {
                Some(value) => bind(self.file(value, *access)?),
                None => return Ok(()),
            },
            MountKind::Bind { from, source } => {
                let targets = self.run.mounts.iter().filter_map(|other| other.target.as_ref());
                let has_nested = targets.filter(|other| Path::new(other).starts_with(&target)).count() > 1;
                bind(self.bind_source(from, Path::new(source), mount.read_only && !has_nested)?)
            }
            MountKind::Cache { id, access } => {
                let key = workspace.key("cache mount", &(id, access))?;
                let is_reset = self.is_forced
                    && !workspace.host.was_done(&key)
                    && self.inputs.reset_caches.borrow_mut().insert(key.clone());
                let kept = workspace.cache.take(&key).filter(|_| !is_reset);
                if is_reset {
                    workspace.host.record_done(&key);
                }
                let directory = kept.map_or_else(|| workspace.new_directory(*access), Ok)?;
                let path = directory.files();
                self.caches.push((key, directory));
                bind(path)
            }
        };
        self.command.mounts.push(Mount { target, source });
        Ok(())
    }

    fn file(&mut self, content: &[u8], access: Access) -> io::Result<PathBuf> {
        let scratch = self.inputs.workspace.new_file(content, access)?;
        let path = scratch.blob();
        self.temporary.push(scratch);
        Ok(path)
    }

    /// Returns a part of a context itself if it stays unchanged, and otherwise a copy.
    fn bind_source(&mut self, from: &Origin, source: &Path, stays_unchanged: bool) -> io::Result<PathBuf> {
        let (workspace, view) = (self.inputs.workspace, self.inputs.open(from)?);
        let node = view.tree.require(source)?;
        if !node.metadata.is_dir() && !node.metadata.is_file() {
            return Err(io::Error::other(format!("{} is neither a file nor a directory", source.display())));
        }
        if let (Origin::Context(digest), true) = (from, stays_unchanged) {
            return Ok(self.inputs.context(digest)?.files().join(view.tree.resolve(source)?));
        }
        let (scratch, name) = (workspace.new_directory(Access::root(0o755))?, Path::new("source"));
        workspace.transfer(&File::open(scratch.files())?, workspace.pack_options(), &|packer| {
            packer.add_tree(name, &node)
        })?;
        let path = scratch.files().join(name);
        self.temporary.push(scratch);
        Ok(path)
    }
}
