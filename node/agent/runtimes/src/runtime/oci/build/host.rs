//! The services of the agent for one build. Everything here blocks.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write as _};
use std::os::unix::fs::{MetadataExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256};
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::userns::{IdMap, MAPPED_IDS};
use sandkeeper_agent_images::{Base, BuildStore, digest_of, parse_configuration};
use sandkeeper_builder::{BaseImage, Command, Descriptor, Host, Log, MountSource, Repository, RootFs};
use sandkeeper_proto::v1;
use sandkeeper_volumes::disk_space::Level;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::disk::BuildDisk;
use super::fetch::Fetch;
use super::hints::Evidence;
use super::journal::Journal;
use super::step::{HOSTNAME, Step};
use crate::runtime::container::init_layer;
use crate::runtime::container::layers::locate;
use crate::runtime::container::user::User;
use crate::runtime::images::{image_variables, user_name, working_dir};
use crate::runtime::oci::Containers;

/// How long after the build's timeout its log can still be uploaded.
const UPLOAD_GRACE: Duration = Duration::from_secs(20);
/// The most bytes of a failed download's message.
const MAX_MESSAGE_BYTES: usize = 1_024;
/// A step that has written this much is stopped at [`Level::LargeSteps`].
const LARGE_STEP_BYTES: u64 = 32 << 20;
/// Linux starts no program with a variable of this size.
const VARIABLE_BYTES: usize = 128 << 10;

/// One agent process's attempt at a build.
pub(super) struct Run<'a> {
    pub(super) journal: &'a Journal,
    pub(super) disk: &'a BuildDisk,
    pub(super) cancelled: CancellationToken,
    pub(super) deadline: Instant,
}

pub(super) struct BuildHost<'a> {
    containers: &'a Containers,
    store: BuildStore,
    sandbox: &'a SandboxSpec,
    task: &'a v1::BuildTask,
    log: &'a Log,
    journal: &'a Journal,
    disk: &'a BuildDisk,
    runtime: Handle,
    cancelled: CancellationToken,
    deadline: Instant,
    /// The base images, by their names in the Dockerfile.
    bases: Mutex<HashMap<String, Arc<Base>>>,
    hints: Mutex<Vec<String>>,
}

impl<'a> BuildHost<'a> {
    pub(super) fn new(
        containers: &'a Containers,
        store: BuildStore,
        sandbox: &'a SandboxSpec,
        task: &'a v1::BuildTask,
        log: &'a Log,
        Run { journal, disk, cancelled, deadline }: Run<'a>,
    ) -> Self {
        Self {
            containers,
            store,
            sandbox,
            task,
            log,
            journal,
            disk,
            runtime: Handle::current(),
            cancelled,
            deadline,
            bases: Mutex::default(),
            hints: Mutex::default(),
        }
    }

    /// Returns hints on why the last command or download failed, if it did.
    pub(super) fn hints(&self) -> Vec<String> {
        self.hints.lock().clone()
    }

    fn interruption(&self) -> io::Error {
        if self.cancelled.is_cancelled() {
            return io::Error::other("the build's sandbox has ended");
        }
        let limit = humantime::format_duration(Duration::from_millis(self.task.timeout_millis));
        io::Error::new(ErrorKind::TimedOut, format!("the build timed out after {limit}"))
    }

    /// Runs `work` until `deadline`, unless the build is cancelled.
    fn wait<T>(&self, deadline: Instant, work: impl Future<Output = T>) -> io::Result<T> {
        let limited = self.cancelled.run_until_cancelled(async { timeout_at(deadline, work).await.ok() });
        self.runtime.block_on(Box::pin(limited)).flatten().ok_or_else(|| self.interruption())
    }

    fn base(&self, name: &str) -> io::Result<Arc<Base>> {
        if let Some(base) = self.bases.lock().get(name) {
            return Ok(Arc::clone(base));
        }
        let pull = self.store.base(&self.sandbox.namespace, name, self.task, self.log);
        let base = Arc::new(self.wait(self.deadline, pull)??);
        Ok(Arc::clone(self.bases.lock().entry(name.to_owned()).or_insert(base)))
    }

    fn publish(&self, files: &[(&str, &Path)]) -> io::Result<()> {
        self.wait(self.deadline + UPLOAD_GRACE, self.store.cluster.publish(&self.sandbox.namespace, files))?
            .map_err(|status| io::Error::other(format!("cannot upload to the cluster: {}", status.message())))
    }

    fn overlay(&self, root: &RootFs) -> Overlay {
        let RootFs { lower, upper, work } = root.clone();
        Overlay {
            lower,
            upper,
            work,
            volatile: true,
            rootless: self.is_rootless(),
            no_redirects: true,
            redirects: false,
            one_device: false,
        }
    }

    fn fetch(&self, fetch: Fetch, to: &Path) -> io::Result<()> {
        self.check(0)?;
        let step = Step::new(self.containers, self.sandbox, &self.runtime)?;
        step.prepare_fetch(fetch, to, &self.store.empty_layers()?)?;
        let mut message = Vec::<u8>::new();
        match self.run_step(&step, &[to], &mut |bytes| {
            message.extend(bytes.iter().take(MAX_MESSAGE_BYTES - message.len()))
        })? {
            0 => Ok(()),
            code if message.is_empty() => {
                Err(io::Error::other(format!("the download exited with code {code}")))
            }
            _ => Err(io::Error::other(String::from_utf8_lossy(&message).trim())),
        }
    }

    /// `written`: the files and directories that the step can write to.
    fn run_step(&self, step: &Step<'_>, written: &[&Path], output: &mut dyn FnMut(&[u8])) -> io::Result<i32> {
        let check = || {
            self.check(0)?;
            self.store
                .check_level(Level::LargeSteps)
                .or_else(|full| if is_large(written) { Err(full) } else { Ok(()) })
        };
        self.journal.set_busy(false);
        let mut evidence = Evidence::begin(self.containers, self.sandbox);
        let code = step.run(&check, &mut |bytes| {
            evidence.add_output(bytes);
            output(bytes);
        })?;
        self.journal.set_busy(true);
        self.disk.check_now()?;
        *self.hints.lock() = if code == 0 { Vec::new() } else { evidence.hints(step.has_network()) };
        Ok(code)
    }
}

impl Host for BuildHost<'_> {
    fn check(&self, bytes: u64) -> io::Result<()> {
        if self.cancelled.is_cancelled() || Instant::now() >= self.deadline {
            return Err(self.interruption());
        }
        self.disk.check()?;
        self.store.check_space(bytes)
    }

    fn charge(&self, directory: &Path) {
        self.disk.add(directory);
    }

    fn image(&self, name: &str) -> io::Result<BaseImage> {
        Ok(self.base(name)?.image.clone())
    }

    fn publish_image(&self, name: &str) -> io::Result<()> {
        let base = self.base(name)?;
        let files = base.image.layers.iter().zip(&base.blobs).map(|(layer, path)| (&*layer.digest, &**path));
        self.publish(&files.collect::<Vec<_>>())
    }

    fn fetch_blob(&self, digest: &str, to: &Path) -> io::Result<()> {
        let failed =
            |why: &str| io::Error::other(format!("cannot download {digest} from the cluster: {why}"));
        let mut file = File::create(to)?;
        let mut hash = Context::new(&SHA256);
        let mut pieces = self.store.cluster.download(&self.sandbox.namespace, digest, 0);
        while let Some(piece) =
            self.wait(self.deadline, pieces.try_next())?.map_err(|status| failed(status.message()))?
        {
            self.check(piece.len() as u64)?;
            hash.update(&piece);
            file.write_all(&piece)?;
        }
        if digest_of(hash) == digest { Ok(()) } else { Err(failed("the content does not match the digest")) }
    }

    fn publish_blob(&self, blob: &Descriptor, from: &Path) -> io::Result<()> {
        self.publish(&[(&blob.digest, from)])
    }

    fn mount(&self, root: &RootFs) -> io::Result<File> {
        self.overlay(root).open_detached()
    }

    fn unpack(&self, tar: &mut dyn Read, root: &File, max_bytes: u64) -> io::Result<u64> {
        self.store.unpack(tar, root, max_bytes, &|bytes| self.check(bytes))
    }

    fn mounted_files(&self) -> Vec<&'static str> {
        // gVisor creates the bundle's mount point in the root file system, although it is below `/dev`.
        let binds = init_layer::binds(Path::new(""), self.sandbox, true);
        binds.into_iter().map(|bind| bind.destination).filter(|path| *path != HOSTNAME).collect()
    }

    fn run(&self, command: &Command, output: &mut (dyn FnMut(&[u8]) + Send)) -> io::Result<i32> {
        self.check(0)?;
        let step = Step::new(self.containers, self.sandbox, &self.runtime)?;
        let options = self.task.recipe.as_ref().and_then(|recipe| recipe.options.as_deref());
        step.prepare_command(command, self.overlay(&command.root), options)?;
        let mut written = vec![&*command.root.upper];
        for mount in &command.mounts {
            if let MountSource::Bind { path, read_only: false } = &mount.source {
                written.push(path);
            }
        }
        self.run_step(&step, &written, output)
    }

    fn download(&self, url: &str, to: &Path) -> io::Result<()> {
        fchown(File::create(to)?, Some(self.host_id(0)), Some(self.host_id(0)))?;
        self.fetch(Fetch::of_url(url, self.task)?, to)
    }

    fn check_out(&self, repository: &Repository, to: &Path) -> io::Result<()> {
        self.fetch(Fetch::of_repository(repository, self.task)?, to)
    }

    fn host_id(&self, id: u32) -> u32 {
        self.containers.ids.host(id)
    }

    fn is_rootless(&self) -> bool {
        matches!(self.containers.ids, IdMap::Rootless(_))
    }

    fn check_image(&self, config: &[u8], layers: usize, lower: &[PathBuf]) -> io::Result<Vec<String>> {
        self.disk.check_now()?;
        let config = parse_configuration(config, layers).map_err(io::Error::other)?;
        // These are no errors, because an image that is built on this one can correct them.
        let ids = if self.containers.ids == IdMap::Shifted { MAPPED_IDS } else { 1 << 31 };
        let mut faults = match User::of_image(&user_name(&config), lower) {
            Ok(user) if user.uid.max(user.gid) < ids => Vec::new(),
            Ok(_) => vec![format!("USER has an ID above {}", ids - 1)],
            Err(error) => vec![error.reason],
        };
        for path in [working_dir(self.sandbox, &config), "/dev".into(), "/proc".into(), "/sys".into()] {
            if locate(lower, &path).iter().any(|file| file.metadata().is_ok_and(|found| !found.is_dir())) {
                faults.push(format!("{} is not a directory", path.display()));
            }
        }
        for pair in image_variables(&config).iter().filter(|pair| pair.len() >= VARIABLE_BYTES) {
            faults.push(format!(
                "the variable {:.100} exceeds 128 KiB",
                pair.split('=').next().unwrap_or_default()
            ));
        }
        Ok(faults.iter().map(|fault| format!("sandboxes of this image will not start: {fault}")).collect())
    }

    fn record_done(&self, part: &str) {
        self.journal.record_done(part);
    }

    fn was_done(&self, part: &str) -> bool {
        self.journal.was_done(part)
    }
}

/// Whether these trees take more than [`LARGE_STEP_BYTES`] bytes. Each entry counts, which bounds the search.
fn is_large(tops: &[&Path]) -> bool {
    const ENTRY_BYTES: u64 = 4_096;
    let mut left = tops.iter().map(|top| top.to_path_buf()).collect::<Vec<_>>();
    let mut bytes = 0;
    while let Some(path) = left.pop() {
        let Ok(found) = path.symlink_metadata() else { continue };
        bytes += (found.blocks() * 512).max(ENTRY_BYTES);
        if found.is_dir()
            && let Ok(entries) = path.read_dir()
        {
            left.extend(
                entries.flatten().take((LARGE_STEP_BYTES / ENTRY_BYTES) as usize).map(|entry| entry.path()),
            );
        }
        if bytes + left.len() as u64 * ENTRY_BYTES > LARGE_STEP_BYTES {
            return true;
        }
    }
    false
}
