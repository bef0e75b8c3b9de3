//! Executes `RUN`.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use sandkeeper_dockerfile::error::{BuildError, Result, bail};
use sandkeeper_dockerfile::plan::{Access, CacheMount, MountKind, Origin, Run, RunMount};
use sandkeeper_proto::v1::BuildSecrets;

use super::inputs::Inputs;
use super::{cache_mounts, mount_points};
use crate::cache::{Loan, Scratch};
use crate::host::{Command, Mount, MountSource, RootFs};
use crate::log::Output;

/// The digests of the files in bind mounts, and of those that caches start with.
pub(super) fn digests(run: &Run, inputs: &Inputs<'_>) -> io::Result<Vec<String>> {
    let digest = |mount: &RunMount| match &mount.kind {
        MountKind::Bind { from, source } | MountKind::Cache(CacheMount { from: Some(from), source, .. }) => {
            Some(inputs.content_digest(from, source, None))
        }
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
        env: run.env.clone(),
        user: run.user.clone(),
        working_dir: run.working_dir.clone(),
        mounts: Vec::new(),
        network: run.network,
    };
    let workspace = inputs.workspace;
    let caches = cache_mounts::acquire(run, inputs, is_forced)?;
    let mut setup = Setup { command, run, inputs, secrets, temporary: Vec::new(), caches };
    for pair in &run.proxies {
        setup.set_variable(pair.clone());
    }
    run.mounts.iter().try_for_each(|mount| setup.add(mount))?;
    setup.temporary.push(mount_points::prepare(&mut setup.command, workspace)?);
    let mut output = Output::new(workspace.log, line);
    let exit_code = workspace.host.run(&setup.command, &mut |bytes| output.write(bytes));
    if exit_code.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::StorageFull) {
        // The caches count towards the build's disk space.
        setup.caches.values().for_each(Loan::discard);
    }
    let tail = output.finish();
    let exit_code = exit_code?;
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
    temporary: Vec<Scratch>,
    caches: BTreeMap<String, Loan<'a>>,
}

impl Setup<'_> {
    fn set_variable(&mut self, pair: String) {
        self.command.env.retain(|old| old.split('=').next() != pair.split('=').next());
        self.command.env.push(pair);
    }

    fn add(&mut self, mount: &RunMount) -> Result<()> {
        if let MountKind::Secret { id, env: Some(name), .. } = &mount.kind
            && let Some(value) = self.secrets.files.get(id)
        {
            let Some(value) = str::from_utf8(value).ok().filter(|value| !value.contains('\0')) else {
                bail!("the secret {id:?} is not text; mount it as a file");
            };
            self.set_variable(format!("{name}={value}"));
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
                bind(self.bind_source(from, source, mount.read_only && !self.run.has_mounts_in(mount))?)
            }
            MountKind::Cache(cache) => {
                bind(self.caches[&cache_mounts::key(cache, self.inputs)?].path.clone())
            }
            MountKind::Ssh => return Ok(()),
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
    fn bind_source(&mut self, from: &Origin, source: &str, stays_unchanged: bool) -> io::Result<PathBuf> {
        if stays_unchanged && let Origin::Context(digest) = from {
            let view = self.inputs.open(from)?;
            view.mountable(source)?;
            return Ok(self.inputs.context(digest)?.files().join(view.tree.resolve(Path::new(source))?));
        }
        let scratch = self.inputs.copy_of(from, source)?;
        let path = scratch.files();
        self.temporary.push(scratch);
        Ok(path)
    }
}
