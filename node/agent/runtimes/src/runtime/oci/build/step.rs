//! One container of a build: a `RUN` instruction, or the download of an `ADD`. Everything here blocks.
//!
//! Its OCI spec is that of the build's sandbox, with another root and process. `shim-step` runs it.

use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind, PipeReader, Read as _};
use std::net::Shutdown;
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use oci_spec::image::Config;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files;
use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::spec::{SandboxSpec, bundle_in, host_bundle};
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::{Image, Layers};
use sandkeeper_agent_shim::container::{ContainerSpec, Flavor};
use sandkeeper_agent_shim::download;
use sandkeeper_agent_shim::{self as shim, Outcome, SandboxDir, ShimSpec};
use sandkeeper_builder::{Command, Mount, MountSource};
use sandkeeper_proto::v1;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use uuid::Uuid;

use super::fetch::Fetch;
use super::trust;
use crate::runtime::CreateError;
use crate::runtime::container::docker::AsDocker;
use crate::runtime::container::inputs::Inputs;
use crate::runtime::container::supervisor::program;
use crate::runtime::oci::Containers;
use crate::runtime::oom_score;

/// How often a running step's disk space, timeout and cancellation are checked.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 20_000_000 };
/// How long a step's processes may take to die.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of a tmpfs mount, unless the Dockerfile sets one.
const TMPFS_BYTES: u64 = 1 << 30;
/// A step has the image's own file here, and may change it.
pub(super) const HOSTNAME: &str = "/etc/hostname";
/// Begins the name of a step and of its directory.
const PREFIX: &str = "step-";

/// A step. Its directory, which may contain secrets, is removed when this is dropped.
pub(super) struct Step<'a> {
    containers: &'a Containers,
    runtime: &'a Handle,
    /// Its name for the OCI runtime.
    id: String,
    dir: SandboxDir,
    /// The settings of the build's sandbox.
    shim: ShimSpec,
    idle: ContainerSpec,
}

impl<'a> Step<'a> {
    pub(super) fn new(
        containers: &'a Containers,
        sandbox: &SandboxSpec,
        runtime: &'a Handle,
    ) -> io::Result<Self> {
        let ended = || io::Error::other("the build's sandbox has ended");
        let parent = containers.shims.guards.dir(&sandbox.sandbox_id);
        let id = format!("{PREFIX}{}", Uuid::new_v4());
        let mut shim = parent.read_spec()?.ok_or_else(ended)?;
        let idle = shim.container.take().ok_or_else(ended)?;
        let dir = SandboxDir::new(parent.path().join(&id));
        fs::create_dir(dir.path())?;
        Ok(Self { containers, runtime, id, dir, shim, idle })
    }

    pub(super) fn prepare_command(
        &self,
        command: &Command,
        root: Overlay,
        options: Option<&v1::BuildOptions>,
    ) -> io::Result<()> {
        let dir = self.dir.path();
        let sandbox = &self.shim.sandbox;
        let root = trust::with_sudo_rule(dir, sandbox, self.containers.ids.host(0), root)?;
        let mut config = self.prepare(root, &command.user, &command.mounts, command.network)?;
        if let Some(options) = options {
            super::options::apply(options, &mut config, command.mounts.len(), self.dir.path())?;
        }
        let mut env = command.env.clone();
        trust::add(dir, sandbox, &mut config, &mut env, &command.root.lower)?;
        let process = &mut config["process"];
        // The sandbox's identity must not enter a cached layer.
        let defaults = process["env"].as_array().into_iter().flatten().filter_map(Value::as_str);
        let is_missing = |name: &str| !command.env.iter().any(|entry| entry.starts_with(name));
        let is_kept =
            |entry: &&str| ["HOME=", "PATH="].iter().any(|name| entry.starts_with(name) && is_missing(name));
        env.extend(defaults.filter(is_kept).map(str::to_owned));
        process["env"] = json!(env);
        process["args"] = json!(command.args);
        process["cwd"] = json!(command.working_dir);
        if let Some(namespaces) = config["linux"]["namespaces"].as_array_mut().filter(|_| !command.network) {
            namespaces.retain(|namespace| namespace["type"] != "network");
            namespaces.push(json!({ "type": "network" }));
        }
        fs::write(self.dir.oci_config(), config.to_string())
    }

    /// `to` must exist.
    pub(super) fn prepare_fetch(&self, fetch: Fetch, to: &Path, empty: &Layers) -> io::Result<()> {
        let Fetch { args, env, mut mounts } = fetch;
        let bind = |path, target: &str, read_only| Mount {
            target: target.into(),
            source: MountSource::Bind { path, read_only },
        };
        let args = if let Some(args) = args {
            args
        } else {
            let copies = &self.containers.supervisors;
            let copy = copies.whole().map_err(|fault| io::Error::other(with_causes(&fault)))?;
            mounts.push(bind(copies.path(&copy), program::MOUNT, true));
            program::command(&copy, shim::DOWNLOAD)
        };
        mounts.push(bind(to.to_owned(), download::TARGET, false));
        let sandbox = &self.shim.sandbox;
        let dir = self.containers.shims.guards.dir(&sandbox.sandbox_id);
        let authorities = if sandbox.authority.is_some() {
            Some(bundle_in(dir.path()))
        } else {
            self.copy_of_host_bundle()?
        };
        mounts.extend(authorities.map(|path| bind(path, download::AUTHORITIES, true)));
        let mut config = self.prepare(empty.scratch_overlay(self.dir.path())?, "", &mounts, true)?;
        let process = &mut config["process"];
        process["args"] = json!(args);
        process["env"] = json!(env);
        // This program's allocator reserves more than a small limit.
        if let Some(limits) = process["rlimits"].as_array_mut() {
            limits.retain(|limit| limit["type"] != "RLIMIT_DATA");
        }
        fs::write(self.dir.oci_config(), config.to_string())
    }

    /// The host's authorities in a file that container root can read. The original may be for the host's root alone.
    fn copy_of_host_bundle(&self) -> io::Result<Option<PathBuf>> {
        let Some(original) = host_bundle() else { return Ok(None) };
        let copy = self.dir.path().join("authorities.crt");
        fs::copy(original, &copy)?;
        fs::set_permissions(&copy, fs::Permissions::from_mode(0o644))?;
        Ok(Some(copy))
    }

    /// Writes the shim's settings, and returns the OCI spec without a command.
    fn prepare(&self, overlay: Overlay, user: &str, mounts: &[Mount], network: bool) -> io::Result<Value> {
        if self.idle.program.flavor == Flavor::Runsc {
            let restored = self.containers.shims.guards.networks.restore_address(&self.shim.sandbox);
            self.runtime.block_on(restored).map_err(|fault| io::Error::other(with_causes(&fault)))?;
        }
        let mut container = ContainerSpec { overlay, offline: !network, ..self.idle.clone() };
        container.sysfs = container.sysfs.map(|_| self.dir.path().join("sys"));
        if self.containers.ids != IdMap::Shifted {
            container.rootfs = self.dir.path().join("rootfs");
            fs::create_dir(&container.rootfs)?;
        }
        let mut image = Image::scratch();
        let mut settings = Config::default();
        settings.set_user(Some(user.to_owned()));
        image.config.set_config(Some(settings));
        let as_docker = AsDocker::new(&self.shim.sandbox);
        let inputs = Inputs {
            image: Arc::new(image),
            disk: None,
            machine: None,
            binds: Vec::new(),
            as_docker,
            whole_reason: None,
        };
        let config = self.containers.config_json(&self.shim.sandbox, &inputs, &container, &self.shim.groups);
        let mut config =
            self.runtime.block_on(config).map_err(|error| io::Error::other(CreateError::from(error)))?;
        // The kernel kills a step before the idle container, whose death would end the sandbox.
        let score = &mut config["process"]["oomScoreAdj"];
        *score = json!(oom_score::of_tasks(score.as_i64().unwrap_or(0) as i32));
        config["process"]["user"]["umask"] = json!(0o022);
        if let Some(all) = config["mounts"].as_array_mut() {
            all.retain(|mount| mount["destination"] != HOSTNAME);
            all.extend(tmp_for_gvisor(&container).iter().chain(mounts).map(oci_mount));
        }
        let mut shim = ShimSpec { container: Some(container), ..self.shim.clone() };
        shim.sandbox.sandbox_id.clone_from(&self.id);
        self.dir.write_spec(&shim).map_err(|fault| fault.source)?;
        Ok(config)
    }

    /// Whether the prepared step has the sandbox's network.
    pub(super) fn has_network(&self) -> bool {
        let container = self.dir.read_spec().ok().flatten().and_then(|shim| shim.container);
        container.is_some_and(|container| !container.offline)
    }

    /// Runs the prepared step, and returns its exit code. It is killed as soon as `check` fails.
    pub(super) fn run(
        &self,
        check: &dyn Fn() -> io::Result<()>,
        output: &mut dyn FnMut(&[u8]),
    ) -> io::Result<i32> {
        let (socket, theirs) = UnixStream::pair()?;
        let (reader, writer) = io::pipe()?;
        let spec = self.dir.spec();
        let arguments = [OsStr::new("sandkeeper"), shim::STEP.as_ref(), "--spec".as_ref(), spec.as_ref()];
        let streams = [theirs.as_fd(), writer.as_fd(), writer.as_fd()];
        self.containers.shims.guards.fork_client.start(&arguments, streams)?;
        drop((theirs, writer));
        let copied = copy_output(reader, check, output);
        socket.shutdown(Shutdown::Write)?;
        socket.set_read_timeout(Some(KILL_TIMEOUT))?;
        let outcome = serde_json::from_reader(&socket);
        copied.and_then(|()| check())?;
        match outcome {
            Ok(Outcome::Exited(code)) => Ok(code),
            Ok(Outcome::Signalled(signal)) => Ok(128 + signal),
            Ok(Outcome::Failed(reason)) => Err(io::Error::other(reason)),
            Err(_) => Err(io::Error::other("the step's shim ended without a result")),
        }
    }
}

impl Drop for Step<'_> {
    fn drop(&mut self) {
        remove(&self.dir);
    }
}

/// Removes the steps that a killed agent has left in a sandbox's directory.
pub(super) fn remove_all(sandbox: &Path) -> io::Result<()> {
    for entry in fs::read_dir(sandbox)? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(PREFIX) {
            remove(&SandboxDir::new(entry.path()));
        }
    }
    Ok(())
}

fn remove(dir: &SandboxDir) {
    // It is alive only if its shim or its agent was killed.
    if let Ok(Some(first)) = dir.read_first_process() {
        first.signal(Signal::SIGKILL);
        // It exits after all other processes of its namespace. Only then may their files be deleted.
        let killed = Instant::now();
        while first.is_running() && killed.elapsed() < KILL_TIMEOUT {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    // After a failure, it is removed with the sandbox.
    let _ = files::remove(dir.path());
}

/// Passes on the output until the shim and the container have exited.
fn copy_output(
    mut reader: PipeReader,
    check: &dyn Fn() -> io::Result<()>,
    output: &mut dyn FnMut(&[u8]),
) -> io::Result<()> {
    // The step could reopen the pipe, and take the data that `poll` has announced.
    rustix::io::ioctl_fionbio(&reader, true)?;
    let mut buffer = vec![0; 64 * 1024];
    loop {
        check()?;
        let wait = || poll(&mut [PollFd::new(&reader, PollFlags::IN)], Some(&CHECK_INTERVAL));
        if rustix::io::retry_on_intr(wait)? == 0 {
            continue;
        }
        match reader.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => output(&buffer[..count]),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
        }
    }
}

/// Binds `/tmp` onto itself. gVisor would otherwise cover an empty one with a tmpfs, whose files miss the layer.
fn tmp_for_gvisor(container: &ContainerSpec) -> Option<Mount> {
    let ContainerSpec { program, overlay, rootfs, .. } = container;
    if program.flavor != Flavor::Runsc {
        return None;
    }
    let mut layers = [&overlay.upper].into_iter().chain(&overlay.lower);
    // A link would be resolved on the host.
    layers.find_map(|layer| fs::symlink_metadata(layer.join("tmp")).ok()).filter(fs::Metadata::is_dir)?;
    Some(Mount {
        target: "/tmp".into(),
        source: MountSource::Bind { path: rootfs.join("tmp"), read_only: false },
    })
}

fn oci_mount(mount: &Mount) -> Value {
    let (kind, source, options) = match &mount.source {
        MountSource::Bind { path, read_only } => {
            let access = if *read_only { "ro" } else { "rw" };
            ("bind", path.to_string_lossy(), json!(["bind", "rprivate", access, "nosuid", "nodev"]))
        }
        MountSource::Tmpfs { bytes } => {
            let size = format!("size={}", bytes.unwrap_or(TMPFS_BYTES));
            ("tmpfs", "tmpfs".into(), json!(["nosuid", "nodev", "mode=1777", size]))
        }
    };
    json!({ "type": kind, "source": source, "destination": mount.target.to_string_lossy(), "options": options })
}
