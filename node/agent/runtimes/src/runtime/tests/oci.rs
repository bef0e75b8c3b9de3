//! The runtime `oci` as an engine, and what only it has.

use nix::sys::signal::Signal;
use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_images::{Images, ImagesConfig, Progress};
use sandkeeper_agent_settings::{AgentConfig, OciConfig, RuntimeConfig};
use sandkeeper_agent_shim::cgroup::Hierarchy;
use sandkeeper_agent_shim::{Outcome, SandboxDir};
use test_wait::eventually;
use tokio::sync::mpsc;

use super::*;
use crate::runtime::native::NativeRuntime;
use crate::runtime::shim_client::Guards;
use crate::runtime::supervisor::testing::run_in;

/// With crun, or else with runc.
pub struct Oci<const RUNC: bool>(tempfile::TempDir);

impl<const RUNC: bool> Oci<RUNC> {
    fn entries(&self, dir: &str) -> Vec<PathBuf> {
        fs::read_dir(self.folder().join("agent").join(dir))
            .into_iter()
            .flatten()
            .map(|entry| entry.unwrap().path())
            .collect()
    }
}

impl<const RUNC: bool> Engine for Oci<RUNC> {
    type Runtime = NativeRuntime;

    fn new() -> Self {
        Self(tempfile::Builder::new().prefix("sk-oci-").tempdir().unwrap())
    }

    fn folder(&self) -> &Path {
        self.0.path()
    }

    fn import(&self, archive: &Path) {
        let (images, progress) =
            (Images::in_data_dir(&self.folder().join("agent"), ImagesConfig::default()), Progress::default());
        tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(images.import(archive, None, &progress))
        })
        .unwrap();
    }

    fn share(&mut self, _: &Path) {}

    fn runsc(&self) -> String {
        "runsc".to_owned()
    }

    fn leftovers(&self) -> Vec<String> {
        self.entries("work").iter().map(|path| path.display().to_string()).collect()
    }

    async fn open(
        &self,
        agent: AgentConfig,
        config: ContainerdConfig,
        exits: mpsc::Sender<Exited>,
    ) -> NativeRuntime {
        let ContainerdConfig { mut classes, processes, log_bytes, userns, .. } = config;
        classes.insert("runc".to_owned(), if RUNC { "runc" } else { "crun" }.to_owned());
        let mut config = OciConfig::default();
        config.classes = classes;
        config.processes = processes;
        config.log_bytes = log_bytes;
        config.userns = userns;
        config.shim_program = Some(guard_program());
        let agent = AgentConfig { runtime: RuntimeConfig::Oci(config.clone()), ..agent };
        NativeRuntime::with_containers(&agent, config, exits).await.unwrap()
    }

    fn parts(runtime: &NativeRuntime) -> (&Guards, &Hierarchy) {
        (&runtime.shims.guards, &runtime.shims.hierarchy)
    }
}

impl<const RUNC: bool> Drop for Oci<RUNC> {
    fn drop(&mut self) {
        for dir in self.entries("sandboxes").into_iter().map(SandboxDir::new) {
            if let Ok(Some(first)) = dir.read_first_process()
                && first.is_running()
            {
                test_containerd::kill_and_thaw(first.pid);
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and crun"]
async fn the_compiled_seccomp_filter_confines_later_containers_and_their_commands() {
    let engine = Oci::<false>::busybox();
    let agent = agent(&engine).await;
    // Creating a user namespace needs no capability, so only the filter prevents it.
    let script = "unshare -U true 2>/dev/null && echo allowed || echo refused";
    for (id, is_compiled) in [("first", false), ("second", true)] {
        agent
            .runtime
            .create(with(order(id, &format!("{script}; sleep 600")), |spec| spec.no_init = true))
            .await
            .unwrap();
        eventually("it has tried", async || !agent.log(id).is_empty()).await;
        assert_eq!([agent.log(id), run_in(&agent.runtime, id, script).await], ["refused\n"; 2]);
        assert_eq!(
            fs::read_to_string(agent.guards().dir(id).oci_config()).unwrap().contains("bpf_data"),
            is_compiled
        );
        agent.runtime.remove(id, Duration::ZERO).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and crun"]
async fn a_container_keeps_its_removed_image_and_ends_with_its_shim() {
    let engine = Oci::<false>::busybox();
    let first = agent(&engine).await;
    first.runtime.create(order("a", "sleep 600")).await.unwrap();
    let (images, dir) = (first.runtime.images().unwrap(), first.guards().dir("a"));
    first.kill().await;
    images.remove(test_containerd::BUSYBOX).await.unwrap().unwrap();

    let mut second = agent(&engine).await;
    assert_eq!(second.runtime.recover().await.unwrap()[0].phase, Phase::Running);
    assert_eq!(run_in(&second.runtime, "a", "head -1 /etc/group").await, "root:x:0:\n");
    dir.read_process().unwrap().unwrap().signal(Signal::SIGKILL);
    assert!(second.exit("a").await.reason.starts_with("vanished"));
    assert!(!dir.read_first_process().unwrap().unwrap().is_running());
    second.runtime.remove("a", Duration::ZERO).await.unwrap();
    second.runtime.sweep().await.unwrap();
    assert_eq!(
        [engine.entries("images/layers"), engine.entries("images/blobs")].concat(),
        Vec::<PathBuf>::new()
    );
    second.nothing_is_left(&engine);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, crun and runsc"]
async fn a_frozen_container_expires_without_an_agent() {
    let engine = Oci::<false>::busybox();
    for class in ["runc", "gvisor"] {
        let config = ContainerdConfig {
            classes: [("gvisor".to_owned(), engine.runsc())].into(),
            ..ContainerdConfig::default()
        };
        let first = agent_with(&engine, config).await;
        let order = order("a", "trap 'exit 5' TERM; while :; do echo x; sleep 0.01; done");
        first
            .runtime
            .create(with(order, |spec| spec.labels = [(RUNTIME_CLASS.to_owned(), class.to_owned())].into()))
            .await
            .unwrap();
        eventually("it counts", async || !first.log("a").is_empty()).await;
        first.runtime.set_frozen("a", true).await.unwrap();
        first.runtime.instruct("a", Some(BootTime::now().after(Duration::from_millis(200))), None);
        first.runtime.deliver("a").await.unwrap();
        let dir = first.guards().dir("a");
        first.kill().await;
        eventually("the shim ends it", async || dir.read_exit().unwrap().is_some()).await;
        let exit = dir.read_exit().unwrap().unwrap();
        assert_eq!((exit.expired, exit.outcome), (true, Outcome::Exited(5)), "{class}");
        let second = agent(&engine).await;
        second.runtime.recover().await.unwrap();
        second.runtime.remove("a", Duration::ZERO).await.unwrap();
        second.nothing_is_left(&engine);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and crun"]
async fn a_start_that_hangs_across_a_restart_is_undone() {
    let engine = Oci::<false>::busybox();
    let (program, reached) = (engine.folder().join("hanging"), engine.folder().join("reached"));
    fs::write(
        &program,
        format!("#!/bin/sh\n[ $1 = --version ] && exec crun $1\n: >{}\nexec sleep 600\n", reached.display()),
    )
    .unwrap();
    fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    let classes = [("hanging".to_owned(), program.display().to_string())].into();
    let first = agent_with(&engine, ContainerdConfig { classes, ..ContainerdConfig::default() }).await;
    let order = with(order("a", "true"), |spec| {
        spec.labels = [(RUNTIME_CLASS.to_owned(), "hanging".to_owned())].into()
    });
    tokio::select! {
        created = first.runtime.create(order) => panic!("{created:?}"),
        () = eventually("the OCI runtime runs", async || reached.exists()) => {}
    }
    first.kill().await;
    let second = agent(&engine).await;
    assert_eq!(second.runtime.recover().await.unwrap().len(), 0);
    second.nothing_is_left(&engine);
}
