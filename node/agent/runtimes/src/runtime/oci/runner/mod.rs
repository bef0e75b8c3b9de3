//! Starts the runners of a job with cases ([`sandkeeper_agent_shim::runner`]). Everything here blocks.

mod client;
mod clock;
mod groups;

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use oci_spec::runtime::Spec;
use parking_lot::Mutex;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::overlay::open_read_only;
use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_settings::DEFAULT_CLASS;
use sandkeeper_agent_shim::cgroup::Group;
use sandkeeper_agent_shim::container::Flavor;
use sandkeeper_agent_shim::enter::Host;
use sandkeeper_agent_shim::runner::protocol::{Action, NewFile, Setup};
use sandkeeper_agent_shim::{self as shim, supervisor};
use sandkeeper_supervisor::program::PROGRAM;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

pub use self::client::{Completed, Measured, Outputs, Runner, Sink};
pub use self::clock::{Clock, Delay};
use self::groups::Parents;
use super::Containers;
use crate::runtime::CreateError;
use crate::runtime::container::init_layer;
use crate::runtime::container::user::User;
use crate::runtime::oom_score;

/// The working directory of runs if that of their sandbox is the root.
const DEFAULT_WORKING_DIR: &str = "/box";

/// A read-only mount of the supervisor's copy, from this process's first job with cases. Runners start from it, because a
/// run can execute `/proc/self/exe`, and so open the program of its parent.
static MOUNT: Mutex<Option<Arc<File>>> = Mutex::new(None);

/// The configuration of [`Runners`], which the agent prepares.
#[derive(Serialize, Deserialize)]
pub struct RunnersSpec {
    /// The directory with the supervisor's copy.
    copy: PathBuf,
    setup: Setup,
    groups: Vec<Group>,
    bound: Vec<(PathBuf, String)>,
    environment: Vec<u8>,
}

/// What the runners of one sandbox share.
pub struct Runners {
    mount: Arc<File>,
    /// It reaps the runners.
    runtime: Handle,
    setup: Setup,
    groups: Parents,
    /// The files in `/etc` that the sandbox has as mounts, and their paths there.
    bound: Vec<(PathBuf, String)>,
    /// Encodes what a compiler's result depends on, apart from its command and sources.
    pub environment: Vec<u8>,
}

impl Containers {
    /// See [`crate::runtime::Tasks::runners`].
    pub(in crate::runtime) fn runners(&self, sandbox_id: &str, user: &str) -> io::Result<RunnersSpec> {
        let dir = self.shims.guards.dir(sandbox_id);
        let ended = || io::Error::other("the sandbox has ended");
        let (spec, first) = dir.read_spec()?.zip(dir.read_first_process()?).ok_or_else(ended)?;
        let container = spec.container.ok_or_else(|| io::Error::other("the sandbox has no image"))?;
        if container.program.flavor == Flavor::Runsc
            || self.programs.get(DEFAULT_CLASS) != Some(&container.program)
        {
            return Err(io::Error::other(
                "they run on the host's kernel, so the runtime class must be crun or runc",
            ));
        }
        if container.nesting.is_some() {
            return Err(io::Error::other("they cannot be isolated in a sandbox with nesting"));
        }
        let bundle: Spec = serde_json::from_slice(&fs::read(dir.oci_config())?)?;
        let process = bundle.process().clone().unwrap_or_default();
        let variables = || process.env().iter().flatten().filter_map(|entry| entry.split_once('='));
        // If the supervisor is process 1, the workload's variables and user are in its encoded configuration.
        let (mut envs, mut ids) = if container.reports_start {
            let config = supervisor::decode(variables().map(|(name, value)| (name.into(), value.into())))?;
            (config.envs, config.user.map_or_default(|user| format!("{}:{}", user.uid, user.gid)))
        } else {
            let envs = variables().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
            (envs, format!("{}:{}", process.user().uid(), process.user().gid()))
        };
        if !user.is_empty() {
            user.clone_into(&mut ids);
            envs.remove("HOME");
        }
        let user = User::of_image(&ids, &container.image_layers()).map_err(io::Error::other)?;
        self.check_mapped(&user).map_err(|error| io::Error::other(CreateError::from(error)))?;
        let home = envs.entry("HOME".to_owned()).or_insert(user.home).clone();
        envs.entry("ONLINE_JUDGE".to_owned()).or_insert_with(|| "1".to_owned());
        let working_dir = Some(process.cwd().as_path()).filter(|dir| dir.parent().is_some());
        let setup = Setup {
            sandbox: Host { pid: first.pid, start_ticks: first.start_ticks },
            joins_users: container.root != 0,
            is_unprivileged: container.root != 0 || matches!(self.ids, IdMap::Rootless(_)),
            is_offline: spec.sandbox.network == NetworkMode::None,
            user: sandkeeper_supervisor::User { uid: user.uid, gid: user.gid, groups: user.groups, home },
            envs,
            working_dir: working_dir.unwrap_or(Path::new(DEFAULT_WORKING_DIR)).to_owned(),
            masked: bundle
                .linux()
                .iter()
                .flat_map(|linux| linux.masked_paths().iter().flatten())
                .map(Into::into)
                .collect(),
            open_files: self.config.open_files,
            processes: self.config.processes,
            cpu_millis: spec.sandbox.cpu_millis,
            oom_score: Some(oom_score::of_tasks(oom_score::of_workload(
                &spec.sandbox,
                &self.shims.hierarchy,
            ))),
            seccomp: self.seccomp.clone(),
        };
        let mut binds = init_layer::binds(dir.path(), &spec.sandbox, true);
        binds.retain(|bind| bind.destination.starts_with("/etc/") && bind.source.exists());
        let bound = binds.into_iter().map(|bind| (bind.source, bind.destination.to_owned())).collect();
        let copy = self.supervisors.current().map_err(|fault| io::Error::other(with_causes(&fault)))?;
        let copy = self.supervisors.path(&copy);
        // Compiled programs are cached across sandboxes, so the sandbox's identity must not enter their key.
        let mut shared = setup.envs.clone();
        shared.retain(|name, _| name != "HOSTNAME" && !name.starts_with("SANDKEEPER_"));
        let root = (container.image_layers(), &spec.sandbox.command, &spec.sandbox.args);
        let environment = serde_json::to_vec(&(root, &setup.user, &setup.working_dir, shared))?;
        Ok(RunnersSpec { copy, setup, groups: spec.groups, bound, environment })
    }
}

fn read_only_mount(copy: &Path) -> io::Result<Arc<File>> {
    let mut mount = MOUNT.lock();
    if let Some(mount) = &*mount {
        return Ok(Arc::clone(mount));
    }
    Ok(Arc::clone(mount.insert(Arc::new(open_read_only(copy)?))))
}

impl Runners {
    pub fn new(spec: RunnersSpec) -> io::Result<Self> {
        let RunnersSpec { copy, setup, groups, bound, environment } = spec;
        Ok(Self {
            mount: read_only_mount(&copy)?,
            runtime: Handle::current(),
            setup,
            groups: Parents::prepare(groups)?,
            bound,
            environment,
        })
    }

    /// Starts a runner that has these files, on top of `saved` ones. Its runs fail once `cancelled` is.
    pub fn start<'a>(
        &'a self,
        saved: Option<File>,
        files: impl Iterator<Item = io::Result<(NewFile, File)>>,
        cancelled: &'a CancellationToken,
    ) -> io::Result<Runner<'a>> {
        let (socket, theirs) = UnixStream::pair()?;
        self.spawn(theirs)?;
        let runner = Runner::connect(socket, &self.setup, &self.groups, cancelled)?;
        saved.map_or(Ok(()), |archive| runner.transfer(Action::Restore, archive))?;
        let bound = self.bound.iter().map(|(source, path)| {
            Ok((NewFile { path: path.clone(), executable: false }, File::open(source)?))
        });
        runner.write(bound.chain(files))?;
        Ok(runner)
    }

    /// Executes the program for each runner. Forks of one server would all have the same addresses.
    fn spawn(&self, socket: UnixStream) -> io::Result<()> {
        let _entered = self.runtime.enter();
        let mut command = Command::new(format!("/proc/self/fd/{}/{PROGRAM}", self.mount.as_raw_fd()));
        command.arg0("sandkeeper").arg(shim::RUNNER).env_clear().current_dir("/").process_group(0);
        command.stdin(OwnedFd::from(socket)).stdout(Stdio::null()).stderr(Stdio::null()).spawn().map(drop)
    }
}
