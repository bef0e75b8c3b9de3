//! Saves a frozen container, and then kills it.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use procfs::process::Process;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, FileFault};
use sandkeeper_agent_base::spec::{SavedMemory, VolumeKind, VolumeSpec};
use sandkeeper_agent_shim::container::restore::{FILES, LOG, NETWORK, among_files_of};
use sandkeeper_agent_shim::freezer::{self, Freezer};
use sandkeeper_agent_shim::{SandboxDir, ShimSpec};
use sandkeeper_async::blocking;
use sandkeeper_volumes::Overflow;

use super::dump::Dump;
use super::image::NewImage;
use super::streaming::{Captured, capture};
use super::{
    IDENTITY, MANIFEST, MANIFEST_VERSION, MEMORY_IMAGE, Manifest, SUPERVISOR, Saver, criu, mounts, sockets,
};
use crate::runtime::oci::{Containers, FreezerLock};
use crate::runtime::saved_container;

const DUMP_TIMEOUT: Duration = Duration::from_mins(10);
/// The largest file that is open but deleted, and therefore goes into the image.
const GHOST_LIMIT: &str = "--ghost-limit=1G";

fn failed(fault: FileFault) -> io::Error {
    let message = with_causes(&fault);
    let FileFault { source, .. } = fault;
    io::Error::new(source.kind(), message)
}

impl Containers {
    /// See [`crate::runtime::Suspension::save`].
    pub(in crate::runtime) async fn save(self: Arc<Self>, sandbox_id: String) -> io::Result<()> {
        let permit = Arc::clone(&self.saver().map_err(io::Error::other)?.permits).acquire_owned().await;
        blocking(move || {
            let _permit = permit;
            let dir = self.shims.guards.dir(&sandbox_id);
            let lock = FreezerLock::take(&dir).map_err(failed)?;
            let spec = dir.read_spec()?.ok_or(ErrorKind::NotFound)?;
            let freezer = Freezer::among(&spec.groups).ok_or(ErrorKind::NotFound)?;
            // An earlier agent may have died just before the kill.
            if saved_container::read(&dir).map_err(failed)?.is_none() {
                self.write_image(&dir, &spec, &freezer, &lock)?;
            }
            freezer.kill_and_thaw()
        })
        .await
    }

    /// Writes the memory image, and records its key. After an error, the container is whole. Blocks.
    fn write_image(
        &self,
        dir: &SandboxDir,
        spec: &ShimSpec,
        freezer: &Freezer,
        lock: &FreezerLock,
    ) -> io::Result<()> {
        let saver = self.saver().map_err(io::Error::other)?;
        let mounted_at = |volume: &VolumeSpec| {
            let manager = self.shims.volumes.manager();
            let dir = manager.and_then(|manager| manager.mounted_at(&volume.volume_id, volume.attachment));
            dir.ok_or_else(|| io::Error::other(format!("{volume} is not mounted")))
        };
        let volume = spec.sandbox.volume(VolumeKind::Machine).ok_or(ErrorKind::NotFound)?;
        let machine = mounted_at(volume)?;
        let overflow = self
            .shims
            .volumes
            .manager()
            .and_then(|manager| manager.overflow(&volume.volume_id, volume.attachment));
        let memory_image =
            overflow.as_ref().map_or(Ok(machine.as_path()), Overflow::create)?.join(MEMORY_IMAGE);
        let files = dir.path().join(FILES);
        let write = || {
            let container = spec.container.as_ref().ok_or(ErrorKind::InvalidData)?;
            // A restored container runs the copy on its volume.
            if container.restore.is_none() {
                copy_files(&self.supervisors.path(&container.supervisor), &machine.join(SUPERVISOR))?;
            }
            let bytes = private_bytes(spec)?;
            self.space_check()(bytes)?;
            let mut image = NewImage::create(&memory_image)?;
            if dump(saver, dir, spec, freezer, lock, Some(&mut image))? == Captured::MaybePatched {
                tracing::info!(sandbox_id = spec.sandbox.sandbox_id, "repeating a dump through files");
                image = NewImage::create(&memory_image)?;
                self.space_check()(bytes)?;
                dump(saver, dir, spec, freezer, lock, None)?;
            }
            let key = image.seal(&files)?;
            overflow.iter().try_for_each(Overflow::commit)?;
            for volume in &spec.sandbox.volumes {
                rustix::fs::syncfs(File::open(mounted_at(volume)?)?)?;
            }
            // Without `spec.json`, recovery after a power cut would remove the directory with the key.
            File::open(dir.spec())?.sync_all()?;
            files::sync_dir(&self.shims.guards.data_dir.join("sandboxes")).map_err(failed)?;
            // A stop thaws the container, which may then have changed its files.
            if !freezer.is_frozen()? {
                return Err(io::Error::other("it was stopped meanwhile"));
            }
            saved_container::record(
                dir,
                SavedMemory { machine: saver.machine_feature.clone(), key: *key.as_bytes() },
            )
            .map_err(failed)
        };
        let written = write();
        let _ = files::remove(&files);
        written.map_err(|error| {
            // This only frees the space, because nobody has the key.
            let _ = saved_container::forget(dir).and_then(|()| files::remove(&memory_image));
            if error.kind() != ErrorKind::StorageFull {
                return error;
            }
            io::Error::other(format!("{error}; delete files in the sandbox, or free space on its agent"))
        })
    }
}

/// An estimate of the memory that a dump writes. Pages that several processes share count for each, up to the limit.
fn private_bytes(spec: &ShimSpec) -> io::Result<u64> {
    let members = spec.groups.first().ok_or(ErrorKind::NotFound)?.members()?;
    let all = members.iter().filter_map(|pid| Process::new(pid.as_raw()).and_then(|it| it.status()).ok());
    let bytes =
        all.map(|status| status.rssanon.unwrap_or(0) + status.rssshmem.unwrap_or(0)).sum::<u64>() << 10;
    Ok(if spec.sandbox.memory_bytes == 0 { bytes } else { bytes.min(spec.sandbox.memory_bytes) })
}

/// Replaces the directory `to` with a copy of the files in `from`.
fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    files::remove(to).map_err(failed)?;
    fs::create_dir(to)?;
    fs::set_permissions(to, from.metadata()?.permissions())?;
    fs::read_dir(from)?.try_for_each(|entry| {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name())).map(drop)
    })
}

/// Writes CRIU's files and the manifest. With an `image`, the pages go there instead. The container stays frozen.
fn dump(
    saver: &Saver,
    dir: &SandboxDir,
    spec: &ShimSpec,
    freezer: &Freezer,
    lock: &FreezerLock,
    image: Option<&mut NewImage>,
) -> io::Result<Captured> {
    let pid = dir.read_first_process()?.ok_or(ErrorKind::NotFound)?.pid;
    let link =
        |name: &str| fs::read_link(format!("/proc/{pid}/{name}")).map(|target| target.display().to_string());
    let files = dir.path().join(FILES);
    files::remove(&files).map_err(failed)?;
    DirBuilder::new().mode(0o700).create(&files)?;
    let (Freezer::V1(group) | Freezer::V2(group)) = freezer;
    let mounts = mounts::find(pid, &serde_json::from_slice(&fs::read(dir.oci_config())?)?)?;
    let read = |name: &str| Ok((name.to_owned(), fs::read_to_string(dir.path().join(name))?));
    let mut manifest = Manifest {
        apparmor: sandkeeper_agent_base::apparmor::is_in_use(),
        version: MANIFEST_VERSION,
        output: link("fd/1")?,
        connections: sockets::connections_to_agent(pid)?,
        mounts: mounts.values().cloned().collect(),
        identity: IDENTITY.into_iter().map(read).collect::<io::Result<_>>()?,
    };
    let members = spec.groups.first().ok_or(ErrorKind::NotFound)?.members()?;
    let dump = Dump::new(&files, pid, &members);
    dump.check_attachable(freezer)?;
    sockets::reset_outside(pid, &members)?;

    let mut command = Command::new(&saver.criu);
    command.args([
        "dump",
        "--leave-running",
        "--skip-in-flight",
        "--force-irmap",
        "--link-remap",
        GHOST_LIMIT,
        "--tree",
        &pid.to_string(),
    ]);
    // The full path could be too long for the address of a socket.
    command.current_dir(&files).arg("--images-dir=.").args(image.is_some().then_some("--stream"));
    command.arg("--freeze-cgroup").arg(group);
    command.arg(format!("--external={}:{NETWORK}", link("ns/net")?.replace(':', "")));
    command.args(manifest.connections.iter().map(|inode| format!("--external=unix[{inode}]")));
    command.args(mounts::dump_options(&mounts)).args(dump.options());
    for path in watchable(pid)? {
        command.arg("--irmap-scan-path").arg(path);
    }
    // CRIU holds the lock as its standard input, so the lock lasts even if this agent dies meanwhile.
    command.stdin(lock.0.try_clone()?);
    let mut run = || {
        let dumped = criu::run(&mut command, &dir.path().join(LOG), DUMP_TIMEOUT);
        if dumped.as_ref().is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
            // CRIU has thawed the container, and was killed before it could freeze it again.
            freezer::freeze(spec, dir.read_process()?.ok_or(ErrorKind::NotFound)?)?;
        }
        dumped.map_err(|error| dump.explain(error))
    };
    let captured = match image {
        Some(image) => capture(&files, image, run)?,
        None => run().map(|()| Captured::Exactly)?,
    };
    dump.make_restorable()?;
    let connected = dump.sockets_with_peer()?;
    manifest.connections.retain(|inode| connected.contains(inode));
    fs::write(files.join(MANIFEST), serde_json::to_vec(&manifest)?)?;
    Ok(captured)
}

/// Where CRIU searches for the files that inotify watches, because an overlay cannot open them by their handles.
fn watchable(pid: i32) -> io::Result<Vec<PathBuf>> {
    const MAX_PATHS: usize = 256;
    among_files_of(&pid, || {
        let tops = fs::read_dir("/")?
            .flatten()
            .filter(|entry| entry.file_type().is_ok_and(|kind| !kind.is_symlink()));
        Ok(tops
            .map(|entry| entry.path())
            .filter(|path| !path.ends_with("proc") && !path.ends_with("sys"))
            .take(MAX_PATHS)
            .collect())
    })
}
