//! Process sandboxes with real volumes.

use sandkeeper_agent_base::spec::{HOME, VolumeSpec};
use sandkeeper_proto::v1;
use sandkeeper_store::{Store, StoreUrl};
use test_wait::eventually;

use super::*;
use crate::runtime::supervisor::testing::{read_files, run, run_in};
use crate::runtime::volumes::testing::{Leader, shut_down};

fn with_volumes(id: &str, script: &str, volumes: &[VolumeSpec]) -> Order {
    let mut order = order(id, script);
    Arc::make_mut(&mut order.spec).volumes = volumes.to_vec();
    order
}

async fn started(data_dir: &Path) -> (Agent, Vec<Recovered>) {
    let agent = root_agent(data_dir).await;
    let recovered = agent.runtime.recover().await.unwrap();
    agent.runtime.volumes().recovered();
    (agent, recovered)
}

impl Agent {
    /// Runs a script to its end, and returns its log.
    async fn run_with(&mut self, script: &str, volumes: &[VolumeSpec]) -> String {
        let id = fresh_id();
        self.runtime.create(with_volumes(&id, script, volumes)).await.unwrap();
        self.exit(&id).await;
        let log = self.log(&id);
        self.runtime.remove(&id, Duration::ZERO).await.unwrap();
        log
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and a loop device"]
async fn volumes_are_mounted_without_changing_the_host() {
    let (dir, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut leader = Leader::new(dir.path());
    let (mut agent, _) = started(dir.path()).await;
    fs::write(host.path().join("file"), "host\n").unwrap();
    std::os::unix::fs::symlink("file", host.path().join("link")).unwrap();
    let (top, beside) = (format!("/{}", fresh_id()), format!("{}/new/data", host.path().display()));
    let had_home = Path::new(HOME).exists();
    let volumes = [&top, HOME, "/home/agent/.cache", &beside].map(|path| leader.attach(&agent.runtime, path));
    let id = fresh_id();
    agent.runtime.create(with_volumes(&id, "echo $HOME $PWD; exec sleep 600", &volumes)).await.unwrap();
    eventually("it has begun", async || agent.log(&id) == "/home/agent /home/agent\n").await;
    let script = format!(
        "echo top > {top}/f; echo home > f; echo cache > .cache/f; echo beside > {beside}/f; cat {}/link",
        host.path().display()
    );
    assert_eq!(run_in(&agent.runtime, &id, &script).await, "host\n");
    let copy = run(&agent.runtime, &id, read_files(&format!("{beside}/f"))).await;
    assert!(copy.text().contains("beside\n"));
    assert!(!Path::new(&top).exists() && !host.path().join("new").exists());
    assert_eq!(Path::new(HOME).exists(), had_home);

    // The record of an exited sandbox keeps no volume mounted.
    agent.runtime.end(&id, Duration::ZERO).await.unwrap();
    agent.exit(&id).await;
    leader.detach(&agent.runtime, &volumes, 0).await;
    agent.runtime.remove(&id, Duration::ZERO).await.unwrap();

    let mut volumes = volumes.map(|volume| leader.attach_again(&agent.runtime, &volume));
    volumes[0].read_only = true;
    let script = format!("cat {top}/f f .cache/f {beside}/f; touch {top}/g; head -c 64M /dev/zero > big");
    let log = agent.run_with(&script, &volumes).await;
    assert!(log.starts_with("top\nhome\ncache\nbeside\n"), "{log}");
    assert!(log.contains("Read-only file system") && log.contains("No space left on device"), "{log}");
    shut_down(&agent.runtime).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and a loop device"]
async fn a_sandbox_sees_no_other_volume_and_no_variable_of_the_agent() {
    let dir = tempfile::tempdir().unwrap();
    let mut leader = Leader::new(dir.path());
    let (agent, _) = started(dir.path()).await;
    let earliest = fresh_id();
    agent.runtime.create(with_volumes(&earliest, "exec sleep 600", &[])).await.unwrap();
    // The second volume covers the agent's data directory.
    let volumes = ["/mnt", dir.path().to_str().unwrap()].map(|path| leader.attach(&agent.runtime, path));
    let ids = [fresh_id(), fresh_id(), fresh_id()];
    for (id, own) in ids.iter().zip([&volumes[..1], &volumes[1..], &[]]) {
        agent.runtime.create(with_volumes(id, "exec sleep 600", own)).await.unwrap();
    }
    for id in &ids {
        // The agent has cargo's variables where a real one has the store's credentials.
        let environments = run_in(&agent.runtime, id, "cat /proc/[0-9]*/environ; env").await;
        assert!(environments.contains("LANG=") && !environments.contains("CARGO"), "{environments}");
    }
    let all = dir.path().join("volumes").display().to_string();
    for id in [&earliest, &ids[0], &ids[2]] {
        assert_eq!(run_in(&agent.runtime, id, &format!("ls -A {all}")).await, "");
    }
    // The first sandbox may list mounts that the host has propagated to it since its start.
    for id in &ids[1..] {
        let script = format!("grep ' {all}/' /proc/self/mountinfo; true");
        assert_eq!(run_in(&agent.runtime, id, &script).await, "");
    }
    // Neither an older nor a newer sandbox keeps a volume alive.
    agent.runtime.remove(&ids[1], Duration::ZERO).await.unwrap();
    leader.detach(&agent.runtime, &volumes[1..], 1).await;
    for id in [&earliest, &ids[0], &ids[2]] {
        agent.runtime.remove(id, Duration::ZERO).await.unwrap();
    }
    shut_down(&agent.runtime).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and a loop device"]
async fn a_restart_keeps_the_volumes_of_running_sandboxes_and_releases_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mut leader = Leader::new(dir.path());
    let (first, _) = started(dir.path()).await;
    let homes = [HOME, HOME].map(|path| leader.attach(&first.runtime, path));
    let (running, ending) = (fresh_id(), fresh_id());
    first.runtime.create(with_volumes(&running, "exec sleep 600", &homes[..1])).await.unwrap();
    first.runtime.create(with_volumes(&ending, "exec sleep 600", &homes[1..])).await.unwrap();
    run_in(&first.runtime, &running, "echo before > f").await;
    let guards = &first.runtime.shims.guards;
    let (shim, record) = (guards.handle(&ending).unwrap().process(), guards.dir(&ending));
    shut_down(&first.runtime).await;
    drop(first);
    shim.signal(Signal::SIGTERM);
    eventually("it has ended", async || record.read_exit().unwrap().is_some()).await;

    let (mut second, recovered) = started(dir.path()).await;
    assert_eq!(recovered.len(), 2);
    leader.detach(&second.runtime, &homes, 1).await;
    assert_eq!(run_in(&second.runtime, &running, "echo after >> f; cat f").await, "before\nafter\n");
    second.runtime.remove(&running, Duration::ZERO).await.unwrap();
    second.exit(&running).await;
    second.runtime.remove(&ending, Duration::ZERO).await.unwrap();
    leader.detach(&second.runtime, &[], 0).await;
    let home = leader.attach_again(&second.runtime, &homes[0]);
    assert_eq!(second.run_with("cat f", &[home]).await, "before\nafter\n");
    shut_down(&second.runtime).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and a loop device"]
async fn a_failed_start_says_why_and_releases_its_volumes() {
    let (dir, store) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mut leader = Leader::new(dir.path());
    let (agent, _) = started(dir.path()).await;
    let reason = async |volumes: &[VolumeSpec]| {
        let id = fresh_id();
        let created = agent.runtime.create(with_volumes(&id, "true", volumes)).await;
        let Err(CreateError::Start(reason)) = created else { panic!("{created:?}") };
        agent.nothing_is_left(&id);
        reason
    };
    let on_a_file = [HOME, "/etc/passwd"].map(|path| leader.attach(&agent.runtime, path));
    assert_eq!(reason(&on_a_file).await, "cannot mount a volume at /etc/passwd: not a directory");
    leader.detach(&agent.runtime, &on_a_file, 0).await;

    let url = StoreUrl::directory(store.path()).unwrap();
    Store::open(&url).await.unwrap();
    let name = format!("clusters/{0}/volumes/{0}/1-{1}/manifest", fresh_id(), "ab".repeat(8));
    let object = store.path().join(&name);
    fs::create_dir_all(object.parent().unwrap()).unwrap();
    fs::write(object, "damaged").unwrap();
    let head = v1::Checkpoint { name: name.clone(), digest: "ab".repeat(32), ..v1::Checkpoint::default() };
    leader.plan.store_url = url.to_string();
    let damaged = leader.attach_from(&agent.runtime, "/data", Some(head));
    let reason = reason(&[damaged]).await;
    assert!(reason.starts_with("cannot mount the volume at /data") && reason.contains(&name), "{reason}");
    shut_down(&agent.runtime).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_is_not_admitted_with_a_disk_or_without_a_volume_manager() {
    let dir = tempfile::tempdir().unwrap();
    let agent =
        agent_but(dir.path(), |shims| shims.volumes = SandboxVolumes::unavailable("no root".to_owned()))
            .await;
    let admit = |kind, path: &str| {
        let volume = VolumeSpec {
            volume_id: fresh_id(),
            attachment: 1,
            kind,
            path: path.to_owned(),
            read_only: false,
        };
        agent.runtime.admit(&with_volumes("a", "true", &[volume]).spec).unwrap_err().reason
    };
    assert_eq!(admit(VolumeKind::Home, HOME), "this agent does not support volumes: no root");
    assert!(admit(VolumeKind::Disk, "").contains("use a home"));
}
