//! Real processes, with `examples/shim.rs` as their shim.

mod exec;
mod freeze;
mod leases;
mod network;
mod recovery;
mod signals;
mod volumes;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Instant;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::Signal;
use procfs::process::all_processes;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::ended::Ended;
use sandkeeper_agent_base::lease::LeaseTerms;
use sandkeeper_agent_base::ledger::Ledger;
use sandkeeper_agent_base::spec::VolumeKind;
use sandkeeper_agent_base::table::Phase;
use sandkeeper_agent_shim as shim;
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_async::blocking;
use test_wait::eventually;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::*;

/// No test waits longer for anything.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The shim that cargo built beside these tests.
fn shim() -> PathBuf {
    test_examples::program("shim")
}

struct Agent {
    runtime: NativeRuntime,
    exited: mpsc::Receiver<Exited>,
}

/// An agent with all features of this host, except those that `change` removes.
async fn agent_but(data_dir: &Path, change: impl FnOnce(&mut Shims)) -> Agent {
    let (exits, exited) = mpsc::channel(16);
    let config = ProcessConfig { shim_program: Some(shim()), ..ProcessConfig::default() };
    // Tests run in parallel on one host, so each agent's control groups need a unique name.
    let id = format!("test-{}", data_dir.file_name().unwrap().to_string_lossy().trim_start_matches('.'));
    let agent = AgentConfig::new(id, data_dir.to_owned(), Vec::new());
    let mut shims = Shims::open(&agent, config.shim_program.clone(), exits).await.unwrap();
    change(&mut shims);
    Agent {
        runtime: NativeRuntime { shims: shims.begin(), processes: Some(config), containers: None },
        exited,
    }
}

async fn agent(data_dir: &Path) -> Agent {
    agent_but(data_dir, |_| {}).await
}

/// An agent with namespaces and control groups. Panics without them.
async fn root_agent(data_dir: &Path) -> Agent {
    let agent = agent(data_dir).await;
    let shims = &agent.runtime.shims;
    assert!(shims.namespaces, "this test needs root, to create namespaces");
    assert!(shims.hierarchy.limits_memory(), "this test needs control groups: {:?}", shims.hierarchy);
    agent
}

impl Agent {
    /// Simulates the acknowledgement of a heartbeat sent now.
    async fn acknowledge(&self) -> BootTime {
        let lease = Arc::clone(&self.runtime.shims.guards.lease);
        let token = CancellationToken::new();
        let keeping = tokio::spawn(Arc::clone(&lease).keep(token.clone()));
        tokio::task::yield_now().await;
        let now = BootTime::now();
        lease.acknowledged(now, now);
        assert!(lease.is_written(TIMEOUT).await);
        token.cancel();
        keeping.await.unwrap();
        now
    }
}

/// An agent on a host without namespaces or control groups.
async fn poor_agent(data_dir: &Path) -> Agent {
    agent_but(data_dir, |shims| {
        shims.namespaces = false;
        shims.hierarchy.leave();
        shims.hierarchy = Hierarchy::Unavailable("the test says so".to_owned());
    })
    .await
}

fn order(id: &str, script: &str) -> Order {
    Order {
        spec: Arc::new(SandboxSpec {
            sandbox_id: id.to_owned(),
            generation: 1,
            name: "web".to_owned(),
            namespace: "prod".to_owned(),
            command: ["sh", "-c", script].map(str::to_owned).to_vec(),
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

/// A unique id, because the environments of all processes are searched for it.
fn fresh_id() -> String {
    uuid::Uuid::new_v4().to_string()
}

impl Drop for Agent {
    /// Control groups are not in the test's temporary directory.
    fn drop(&mut self) {
        let guards = &self.runtime.shims.guards;
        if std::thread::panicking() {
            // The sandboxes of a failed test would keep its volumes mounted.
            guards
                .living()
                .iter()
                .filter_map(|id| guards.handle(id))
                .for_each(|shim| shim.signal(Signal::SIGKILL));
        }
        for id in fs::read_dir(self.runtime.shims.guards.data_dir.join("sandboxes")).unwrap().flatten() {
            let spec = order(&id.file_name().to_string_lossy(), "").spec;
            for group in self.runtime.shims.hierarchy.groups(&spec, 1) {
                // It is busy if its sandbox keeps running for the test's next agent.
                let _ = group.remove();
            }
        }
        self.runtime.shims.hierarchy.leave();
    }
}

impl Agent {
    async fn exit(&mut self, id: &str) -> Ended {
        let exited = timeout(TIMEOUT, self.exited.recv()).await.expect("it exits in time").unwrap();
        assert_eq!(exited.sandbox_id, id);
        exited.exit
    }

    fn log(&self, id: &str) -> String {
        fs::read_to_string(self.runtime.log(id).unwrap()).unwrap()
    }

    /// Simulates a killed agent: the shims are not notified.
    async fn kill(self) {
        self.runtime.release().await;
    }

    fn nothing_is_left(&self, id: &str) {
        let shims = &self.runtime.shims;
        assert_eq!(processes(id), BTreeSet::new());
        for path in [shims.guards.dir(id).path().to_owned(), shims.work(id), shims.guards.log(id)] {
            assert!(!path.exists(), "{} is left", path.display());
        }
        for group in shims.hierarchy.groups(&order(id, "").spec, 1) {
            assert!(!group.path.exists(), "{} is left", group.path.display());
        }
    }
}

/// The processes that have the sandbox's mark in their environment.
fn processes(id: &str) -> BTreeSet<i32> {
    all_processes()
        .unwrap()
        .flatten()
        .filter(|process| {
            process.environ().is_ok_and(|environment| {
                environment.get(std::ffi::OsStr::new(shim::ID_VARIABLE)).is_some_and(|value| value == id)
            })
        })
        .map(|process| process.pid())
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_runs_logs_and_exits_with_its_code() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let id = fresh_id();
    let mut order = order(
        &id,
        "echo \"$GREETING $SANDKEEPER_SANDBOX_NAMESPACE/$SANDKEEPER_SANDBOX_NAME\"; pwd; env | sort; exit 3",
    );
    Arc::make_mut(&mut order.spec).envs.insert("GREETING".to_owned(), "hello".to_owned());
    agent.runtime.create(order).await.unwrap();
    let exit = agent.exit(&id).await;
    assert_eq!(
        exit,
        Ended { exit_code: Some(3), reason: "exited with code 3".to_owned(), ..Ended::default() }
    );
    let log = agent.log(&id);
    let work = agent.runtime.shims.work(&id);
    assert!(log.starts_with(&format!("hello prod/web\n{}\n", work.display())), "{log}");
    // The agent's environment is not inherited.
    assert!(!log.contains("CARGO"), "{log}");
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
    agent.nothing_is_left(&id);
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_start_reports_why_and_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let mut missing = order(&fresh_id(), "");
    Arc::make_mut(&mut missing.spec).command = vec!["no-such-program".to_owned()];
    let mut homeless = order(&fresh_id(), "true");
    Arc::make_mut(&mut homeless.spec).working_dir = "/no/such/directory".to_owned();
    for (order, says) in [
        (missing, "no-such-program: No such file or directory"),
        (homeless, "working directory /no/such/directory"),
    ] {
        let id = order.spec.sandbox_id.clone();
        let error = agent.runtime.create(order).await.unwrap_err();
        assert!(error.to_string().starts_with(says), "{error}");
        agent.nothing_is_left(&id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_this_runtime_can_not_run_are_not_admitted() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let refused = |change: fn(&mut SandboxSpec)| {
        let mut order = order("a", "true");
        change(Arc::make_mut(&mut order.spec));
        agent.runtime.admit(&order.spec).unwrap_err().reason
    };
    assert!(refused(|spec| spec.command.clear()).contains("requires a command"));
    assert!(refused(|spec| spec.image = "busybox".to_owned()).contains("cannot run image busybox"));
    assert!(refused(|spec| spec.working_dir = "a/b".to_owned()).contains("not an absolute path"));
    assert!(refused(|spec| spec.args.push("a\0b".to_owned())).contains("NUL byte"));
    assert!(refused(|spec| drop(spec.envs.insert("A=B".to_owned(), String::new()))).contains("A=B"));
    assert_eq!(agent.runtime.admit(&order("a", "true").spec), Ok(()));
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_kills_daemons_and_children() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent(dir.path()).await;
    let id = fresh_id();
    let script = "sleep 600 & (setsid sh -c 'trap \"\" TERM; sleep 600 & while :; do sleep 1; done' &); \
                  echo ready; touch file; sleep 600";
    agent.runtime.create(order(&id, script)).await.unwrap();
    eventually("all of them run", async || processes(&id).len() >= 5).await;
    agent.runtime.remove(&id, Duration::from_millis(100)).await.unwrap();
    agent.nothing_is_left(&id);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_daemon_does_not_outlive_its_workload() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let id = fresh_id();
    agent.runtime.create(order(&id, "setsid sleep 600 & exit 0")).await.unwrap();
    assert_eq!(agent.exit(&id).await.exit_code, Some(0));
    assert_eq!(processes(&id), BTreeSet::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_expiry_is_delivered_to_the_shim() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let (id, other) = (fresh_id(), fresh_id());
    let soon = || Some(BootTime::now().after(Duration::from_secs(5)));
    agent.runtime.create(Order { expires_at: soon(), ..order(&id, "sleep 600") }).await.unwrap();
    agent.runtime.instruct(&id, None, None);
    agent.runtime.deliver(&id).await.unwrap();
    // A sandbox with a later expiry ends, but this one does not.
    agent.runtime.create(Order { expires_at: soon(), ..order(&other, "sleep 600") }).await.unwrap();
    assert!(agent.exit(&other).await.expired);
    assert_eq!(agent.runtime.shims.guards.dir(&id).read_exit().unwrap(), None);
    agent.runtime.instruct(&id, None, None);
    agent.runtime.instruct(&id, Some(BootTime::now()), None);
    agent.runtime.deliver(&id).await.unwrap();
    assert!(agent.exit(&id).await.expired);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_has_its_own_session_and_no_core_files() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = agent(dir.path()).await;
    let id = fresh_id();
    agent.runtime.create(order(&id, "ulimit -c; exec sleep 600")).await.unwrap();
    eventually("it has written its limit", async || agent.log(&id).ends_with('\n')).await;
    assert_eq!(agent.log(&id), "0\n");
    let own = procfs::process::Process::myself().unwrap().stat().unwrap().session;
    for pid in processes(&id) {
        let session = procfs::process::Process::new(pid).unwrap().stat().unwrap().session;
        assert_ne!(session, own);
    }
    agent.runtime.remove(&id, Duration::from_secs(1)).await.unwrap();
    agent.nothing_is_left(&id);
    assert_eq!(agent.exit(&id).await.exit_code, Some(143));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and control groups"]
async fn a_sandbox_has_its_own_namespaces_and_control_groups() {
    let dir = tempfile::tempdir().unwrap();
    let agent = root_agent(dir.path()).await;
    let id = fresh_id();
    let mut order =
        order(&id, "hostname; ls -d /proc/[0-9]* | wc -l; cat /proc/self/cgroup; echo done; sleep 600");
    let spec = Arc::make_mut(&mut order.spec);
    (spec.cpu_millis, spec.memory_bytes) = (500, 64 << 20);
    agent.runtime.create(order).await.unwrap();
    eventually("it has written everything", async || agent.log(&id).ends_with("done\n")).await;
    let log = agent.log(&id);
    assert!(log.starts_with("web\n"), "its own host name: {log}");
    let seen: usize = log.lines().nth(1).unwrap().trim().parse().unwrap();
    assert!(seen < 10, "it sees {seen} processes");
    assert!(log.contains(&format!("/{id}\n")), "it is in its groups: {log}");
    agent.runtime.remove(&id, Duration::from_secs(1)).await.unwrap();
    agent.nothing_is_left(&id);
}

/// A mount that is removed on drop.
struct Mounted(PathBuf);

impl Mounted {
    fn at(dir: PathBuf) -> Self {
        fs::create_dir(&dir).unwrap();
        mount(Some("test"), &dir, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        Self(dir)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        umount2(&self.0, MntFlags::MNT_DETACH).unwrap();
    }
}

/// As on a host with systemd, where all mounts are shared.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and control groups"]
async fn host_unmounts_propagate_to_a_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let agent = root_agent(dir.path()).await;
    let host = Mounted::at(dir.path().join("host"));
    mount(None::<&str>, &host.0, None::<&str>, MsFlags::MS_SHARED, None::<&str>).unwrap();
    let disk = Mounted::at(host.0.join("disk"));
    let id = fresh_id();
    agent.runtime.create(order(&id, "echo ready; sleep 600")).await.unwrap();
    eventually("it runs", async || agent.log(&id).contains("ready")).await;
    let holders = |disk: &Path| {
        let mounts = |pid: &i32| fs::read_to_string(format!("/proc/{pid}/mounts")).unwrap_or_default();
        processes(&id).iter().filter(|pid| mounts(pid).contains(disk.to_str().unwrap())).count()
    };
    assert!(holders(&disk.0) > 0, "its mounts are those of the host");
    let path = disk.0.clone();
    drop(disk);
    assert_eq!(holders(&path), 0);
    agent.runtime.remove(&id, Duration::from_secs(1)).await.unwrap();
}

/// The sandbox itself may have filled the disk.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn a_sandbox_ends_when_the_disk_is_full() {
    let dir = tempfile::tempdir().unwrap();
    assert!(nix::unistd::geteuid().is_root(), "this test needs root, to mount a file system");
    let disk = dir.path().join("disk");
    fs::create_dir(&disk).unwrap();
    mount(Some("test"), &disk, Some("tmpfs"), MsFlags::empty(), Some("size=4m")).unwrap();
    let disk = Mounted(disk);
    let mut agent = agent(&disk.0).await;
    let mut ledger = Ledger::open(&disk.0, "a").unwrap();
    ledger.join("blue").unwrap();
    agent.acknowledge().await;
    let id = fresh_id();
    agent
        .runtime
        .create(order(&id, "trap 'exit 7' TERM; echo ready; while :; do sleep 0.01; done"))
        .await
        .unwrap();
    eventually("it is ready", async || agent.log(&id).contains("ready")).await;
    let filled =
        fs::File::create(disk.0.join("full")).and_then(|mut full| io::copy(&mut io::repeat(0), &mut full));
    assert_eq!(filled.unwrap_err().kind(), io::ErrorKind::StorageFull);
    // Its neighbours keep running, and the agent obeys the next leader, even after a restart.
    agent.acknowledge().await;
    let refused = agent.runtime.create(order(&fresh_id(), "true")).await.unwrap_err();
    assert!(matches!(&refused, CreateError::Here(_)), "{refused}");
    ledger.raise_term(7).unwrap();
    drop(ledger);
    assert_eq!(Ledger::open(&disk.0, "a").unwrap().term(), 7);
    agent.runtime.end(&id, TIMEOUT).await.unwrap();
    assert_eq!(agent.exit(&id).await.exit_code, Some(7), "or what has been done would be done again");
    timeout(TIMEOUT, agent.runtime.remove(&id, Duration::ZERO)).await.unwrap().unwrap();
    agent.nothing_is_left(&id);
}

/// Another host may be able to start it.
#[tokio::test(flavor = "multi_thread")]
async fn a_host_failure_at_start_is_not_attributed_to_the_sandbox() {
    let dir = tempfile::tempdir().unwrap();
    let agent = agent_but(dir.path(), |shims| {
        shims.hierarchy.leave();
        shims.hierarchy = Hierarchy::V2("/nonexistent/group".into());
    })
    .await;
    let refused = agent.runtime.create(order(&fresh_id(), "true")).await.unwrap_err();
    assert!(
        matches!(&refused, CreateError::Here(why) if why.contains("cannot create control group")),
        "{refused}"
    );
    let mut missing = order(&fresh_id(), "true");
    Arc::make_mut(&mut missing.spec).command = vec!["/no/such/program".to_owned()];
    let other = self::agent(dir.path()).await;
    let refused = other.runtime.create(missing).await.unwrap_err();
    assert!(matches!(refused, CreateError::Start(_)), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and control groups"]
async fn a_memory_hog_is_killed_and_its_reason_says_so() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = root_agent(dir.path()).await;
    let id = fresh_id();
    let mut order = order(&id, "x=$(head -c 200000000 /dev/zero | tr '\\0' a); echo done");
    Arc::make_mut(&mut order.spec).memory_bytes = 32 << 20;
    agent.runtime.create(order).await.unwrap();
    let exit = agent.exit(&id).await;
    assert!(exit.reason.starts_with("out of memory") && exit.out_of_memory, "{exit:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn sandboxes_start_and_stop_without_namespaces_and_groups() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = poor_agent(dir.path()).await;
    let (ends, polite, lingers) = (fresh_id(), fresh_id(), fresh_id());
    agent.runtime.create(order(&ends, "setsid sleep 600 & echo hello; exit 3")).await.unwrap();
    assert_eq!(agent.exit(&ends).await.exit_code, Some(3));
    assert_eq!(agent.log(&ends), "hello\n");
    assert_eq!(processes(&ends), BTreeSet::new(), "the daemon is gone before the exit is told");

    let mut limited =
        order(&polite, "ulimit -d; trap 'exit 7' TERM; echo ready; while :; do sleep 0.01; done");
    Arc::make_mut(&mut limited.spec).memory_bytes = 512 << 20;
    agent.runtime.create(limited).await.unwrap();
    eventually("it is ready", async || agent.log(&polite).contains("ready")).await;
    assert!(agent.log(&polite).starts_with("524288\n"), "its memory is limited instead");
    agent.runtime.end(&polite, TIMEOUT).await.unwrap();
    assert_eq!(agent.exit(&polite).await.exit_code, Some(7));

    let script = "(setsid sh -c 'trap \"\" TERM; sleep 600 & while :; do sleep 1; done' &); sleep 600";
    agent.runtime.create(order(&lingers, script)).await.unwrap();
    eventually("all of them run", async || processes(&lingers).len() >= 4).await;
    agent.runtime.remove(&lingers, Duration::from_millis(100)).await.unwrap();
    agent.nothing_is_left(&lingers);
    assert_eq!(agent.exit(&lingers).await.exit_code, Some(143));

    let mut missing = order(&fresh_id(), "");
    Arc::make_mut(&mut missing.spec).command = vec!["no-such-program".to_owned()];
    let id = missing.spec.sandbox_id.clone();
    let error = agent.runtime.create(missing).await.unwrap_err();
    assert!(error.to_string().starts_with("no-such-program: No such file"), "{error}");
    agent.nothing_is_left(&id);
}

#[tokio::test(flavor = "multi_thread")]
async fn without_namespaces_and_groups_a_killed_shim_leaves_nothing_behind() {
    let dir = tempfile::tempdir().unwrap();
    let mut agent = poor_agent(dir.path()).await;
    let id = fresh_id();
    agent.runtime.create(order(&id, "setsid sleep 600 & sleep 600")).await.unwrap();
    eventually("all of it runs", async || processes(&id).len() >= 3).await;
    let shim = agent.runtime.shims.guards.dir(&id).read_process().unwrap().unwrap();
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    assert!(agent.exit(&id).await.reason.starts_with("vanished"));
    assert_eq!(processes(&id), BTreeSet::new());
}
