//! Runs real containers in tests, with `examples/shim.rs` as their shim or guard.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_settings::{AgentConfig, ContainerdConfig};
use sandkeeper_agent_shim::SandboxDir;
use sandkeeper_agent_shim::cgroup::Hierarchy;
use test_containerd::{Archive, BUSYBOX};
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::runtime::shim_client::Guards;
use crate::runtime::{Exited, Lifecycle as _, Runtime, Tasks as _};

/// A runtime for containers with its images, in a temporary directory. Dropping it kills the containers.
pub(in crate::runtime) trait Engine: Sized {
    type Runtime: Runtime;

    fn new() -> Self;
    fn folder(&self) -> &Path;
    fn import(&self, archive: &Path);
    /// Lets it see later mounts below `dir`.
    fn share(&mut self, dir: &Path);
    /// The value of a runtime class for gVisor.
    fn runsc(&self) -> String;
    /// What it keeps for containers, besides their records and logs.
    fn leftovers(&self) -> Vec<String>;
    /// Opens the runtime with those settings of `config` that all runtimes have.
    async fn open(
        &self,
        agent: AgentConfig,
        config: ContainerdConfig,
        exits: mpsc::Sender<Exited>,
    ) -> Self::Runtime;
    fn parts(runtime: &Self::Runtime) -> (&Guards, &Hierarchy);

    /// Like [`Self::new`], with [`BUSYBOX`] imported.
    fn busybox() -> Self {
        let engine = Self::new();
        engine.import(&Archive::busybox().write(&engine.folder().join("busybox.tar")));
        engine
    }
}

pub(in crate::runtime) struct Agent<E: Engine> {
    pub runtime: E::Runtime,
    exited: mpsc::Receiver<Exited>,
}

pub(in crate::runtime) async fn agent<E: Engine>(engine: &E) -> Agent<E> {
    agent_with(engine, ContainerdConfig { log_bytes: 100_000, ..ContainerdConfig::default() }).await
}

pub(in crate::runtime) async fn agent_with<E: Engine>(engine: &E, config: ContainerdConfig) -> Agent<E> {
    let (exits, exited) = mpsc::channel(64);
    // Tests run in parallel on one host, so each agent's control groups need a unique name.
    let id = engine.folder().file_name().unwrap().to_string_lossy().into_owned();
    let agent = AgentConfig::new(id, engine.folder().join("agent"), Vec::new());
    Agent { runtime: engine.open(agent, config, exits).await, exited }
}

/// The process id of a container's first process.
pub fn first_process(dir: &SandboxDir) -> i32 {
    dir.read_task().unwrap().map_or_else(|| dir.read_first_process().unwrap().unwrap().pid, |task| task.pid)
}

/// No test waits longer for anything.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The guard that cargo built beside these tests.
pub fn guard_program() -> PathBuf {
    test_examples::program("shim")
}

impl<E: Engine> Agent<E> {
    pub fn guards(&self) -> &Guards {
        E::parts(&self.runtime).0
    }

    pub async fn exit(&mut self, id: &str) -> Ended {
        let exited = timeout(TIMEOUT, self.exited.recv()).await.expect("it exits in time").unwrap();
        assert_eq!(exited.sandbox_id, id);
        exited.exit
    }

    pub fn log(&self, id: &str) -> String {
        fs::read_to_string(self.runtime.log(id).unwrap()).unwrap_or_default()
    }

    /// Runs a script to its end.
    pub async fn run(&mut self, order: Order) -> (Ended, String) {
        let id = order.spec.sandbox_id.clone();
        self.runtime.create(order).await.unwrap();
        let exit = self.exit(&id).await;
        let log = self.log(&id);
        self.runtime.remove(&id, Duration::ZERO).await.unwrap();
        (exit, log)
    }

    /// Simulates a killed agent: the guards are not notified.
    pub async fn kill(self) {
        self.runtime.release().await;
    }

    pub fn nothing_is_left(&self, engine: &E) {
        assert_eq!(engine.leftovers(), Vec::<String>::new());
        let data_dir = &self.guards().data_dir;
        for dir in ["sandboxes", "logs"] {
            assert_eq!(fs::read_dir(data_dir.join(dir)).unwrap().count(), 0, "{dir}");
        }
        for group in E::parts(&self.runtime).1.memory_groups("") {
            let groups = fs::read_dir(&group.path).into_iter().flatten().flatten();
            assert_eq!(groups.filter(|entry| entry.path().is_dir()).count(), 0, "{}", group.path.display());
        }
    }
}

impl<E: Engine> Drop for Agent<E> {
    /// Its bridge and its control groups are not in the test's temporary directory.
    fn drop(&mut self) {
        let networks = &self.guards().networks;
        tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(networks.release()));
        E::parts(&self.runtime).1.leave();
    }
}

pub fn order(id: &str, script: &str) -> Order {
    Order {
        spec: Arc::new(SandboxSpec {
            sandbox_id: id.to_owned(),
            generation: 1,
            name: "web".to_owned(),
            namespace: "prod".to_owned(),
            image: BUSYBOX.to_owned(),
            command: ["sh", "-c", script].map(str::to_owned).to_vec(),
            network: NetworkMode::None,
            cluster_id: "blue".to_owned(),
            ..SandboxSpec::default()
        }),
        expires_at: None,
        expire_time: None,
        lease: None,
        heard: None,
        idle_timeout: None,
    }
}

/// Returns `order` with a changed spec.
pub fn with(mut order: Order, change: impl FnOnce(&mut SandboxSpec)) -> Order {
    change(Arc::make_mut(&mut order.spec));
    order
}

/// Whether a sandbox's directory has files of a process that containerd has started in it.
pub fn has_exec_files(dir: &Path) -> bool {
    fs::read_dir(dir).unwrap().flatten().any(|entry| entry.file_name().to_string_lossy().starts_with("exec-"))
}
