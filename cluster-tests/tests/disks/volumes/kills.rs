//! Kills at chosen points of an attach, a freeze and a collection. The `s3` module kills agents during transfers.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use cluster_tests::store_objects::{
    eager_collection, files, volume_prefix, wait_collected, wait_collections,
};
use cluster_tests::{Cluster, ClusterOptions, Strace, alive, eventually};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, getpgid, getpgrp};
use sandkeeper_client::v1;
use test_disks::Leftovers;

use super::steps::{
    FILE, HOME, checkpoint, create, drain, finish, options, read, read_snapshot, request_checkpoint, sandbox,
    volume, wait_restarted, wait_volume, write,
};

/// Runs the real program. If that succeeds and the command line matches the pattern in the file `armed`, the wrapper
/// reports its process id and waits until that file is removed.
const WRAPPER: &str = r#"#!/bin/sh
directory=${0%/*} program=${0##*/}
PATH=${PATH#*:}
"$program" "$@" || exit
[ -e "$directory/armed" ] && read -r pattern < "$directory/armed" || exit 0
case "$program $*" in $pattern)
    echo $$ > "$directory/reached"
    while [ -e "$directory/armed" ]; do sleep 0.02; done
esac
"#;

/// Holds the first agent at the end of a program that it runs.
struct Breakpoint {
    directory: PathBuf,
}

/// What a kill ends.
#[derive(Clone, Copy, PartialEq)]
enum Victim {
    Agent,
    /// Also the programs that the agent is running, as when its whole cgroup is killed.
    AgentAndPrograms,
}

impl Breakpoint {
    /// Starts a cluster with one agent, which has the wrappers first in its `PATH`.
    async fn start_cluster() -> (Cluster, Self) {
        let mut cluster = Cluster::prepare(ClusterOptions { agents: 1, ..options() }).await;
        let directory = cluster.folder().join("wrappers");
        fs::create_dir(&directory).unwrap();
        for program in ["mkfs.ext4", "mount", "resize2fs", "fsfreeze"] {
            fs::write(directory.join(program), WRAPPER).unwrap();
            fs::set_permissions(directory.join(program), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let path = format!("{}:{}", directory.display(), std::env::var("PATH").unwrap());
        cluster.agents[0].environment.push(("PATH".to_owned(), path));
        cluster.start_all().await;
        (cluster, Self { directory })
    }

    /// Sets the shell pattern of the command line to stop at.
    fn arm(&self, pattern: &str) {
        fs::write(self.directory.join("armed"), format!("{pattern}\n")).unwrap();
    }

    /// Waits until the agent reaches the breakpoint, kills it there, and waits until its programs have ended.
    async fn kill(&self, cluster: &mut Cluster, victim: Victim) {
        let reached = self.directory.join("reached");
        let wrapper = eventually("the agent reaches the breakpoint", || async {
            let text = fs::read_to_string(&reached).map_err(|error| error.to_string())?;
            text.trim().parse().map(Pid::from_raw).map_err(|_| text)
        })
        .await;
        let group = getpgid(Some(wrapper)).unwrap();
        assert_ne!(group, getpgrp(), "the agent runs each program in its own process group");
        cluster.kill_agent(0);
        if victim == Victim::AgentAndPrograms {
            killpg(group, Signal::SIGKILL).unwrap();
        }
        for file in [reached, self.directory.join("armed")] {
            fs::remove_file(file).unwrap();
        }
        eventually("the agent's programs end", || async {
            if alive(group.as_raw()) { Err(format!("{group} is running")) } else { Ok(()) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn an_agent_that_is_killed_during_an_attach_leaves_nothing_and_loses_nothing() {
    let (mut cluster, breakpoint) = Breakpoint::start_cluster().await;
    breakpoint.arm("mkfs.ext4 *");
    cluster.cli(&format!("create dev {HOME} -- exec sleep 600")).await;
    breakpoint.kill(&mut cluster, Victim::AgentAndPrograms).await;
    cluster.start_agent(0);
    let mut running =
        cluster.wait_phase(&sandbox(&cluster, "dev").await.sandbox_id, v1::Phase::Running).await;
    let digest = write(&cluster, "dev", FILE).await;

    for (size, pattern) in [(40, "resize2fs *"), (48, "mount * ext4 *")] {
        cluster.cli("stop dev --wait").await;
        cluster.cli(&format!("volume resize dev.home --size {size}MiB")).await;
        breakpoint.arm(pattern);
        cluster.cli("start dev").await;
        breakpoint.kill(&mut cluster, Victim::AgentAndPrograms).await;
        cluster.start_agent(0);
        running = wait_restarted(&cluster, &running).await;
        assert_eq!(read(&cluster, "dev", FILE).await, digest, "{pattern}");
        let found = cluster.volume_mounts(0);
        assert_eq!((found.mounts.len(), found.loop_devices.len()), (1, 1), "{pattern}: {found:?}");
    }

    // The sandbox is terminated while its agent is down, so nothing ever uses the new mount.
    cluster.cli("stop dev --wait").await;
    breakpoint.arm("mount * ext4 *");
    cluster.cli("start dev").await;
    breakpoint.kill(&mut cluster, Victim::Agent).await;
    assert_eq!(cluster.volume_mounts(0).mounts.len(), 1);
    cluster.cli("terminate dev").await;
    cluster.start_agent(0);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and loop devices"]
async fn an_agent_that_is_killed_during_a_freeze_leaves_nothing_frozen_and_loses_nothing() {
    let (mut cluster, breakpoint) = Breakpoint::start_cluster().await;
    let created = create(&cluster, "dev", HOME).await;
    for (snapshot, victim) in [("first", Victim::Agent), ("second", Victim::AgentAndPrograms)] {
        let digest = write(&cluster, "dev", FILE).await;
        breakpoint.arm("fsfreeze --freeze *");
        request_checkpoint(&cluster, "dev.home").await;
        breakpoint.kill(&mut cluster, victim).await;
        if victim == Victim::Agent {
            let frozen = Leftovers::under(cluster.folder()).thaw();
            assert!(frozen.is_empty(), "the sandbox must not wait for the agent to return: {frozen:?}");
        }

        cluster.start_agent(0);
        wait_volume(&cluster, "dev.home", "has the requested checkpoint", |home| !home.checkpoint_pending)
            .await;
        cluster.cli(&format!("volume snapshot create {snapshot} --volume dev.home")).await;
        assert_eq!(read_snapshot(&cluster, snapshot).await, digest);
    }
    write(&cluster, "dev", FILE).await;
    assert_eq!(sandbox(&cluster, "dev").await.generation, created.generation);
    finish(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and strace, and loop devices"]
async fn a_leader_that_is_killed_during_a_collection_loses_nothing_and_its_successor_finishes() {
    // strace slows the leader down, and it must stay the leader until it is killed.
    let options =
        ClusterOptions { nodes: 3, election_ms: Some(6_000), volumes: Some(eager_collection()), ..options() };
    let mut cluster = Cluster::start_with(options).await;
    let kept = create(&cluster, "kept", HOME).await;
    let mut digests = Vec::new();
    for file in ["/home/agent/old", "/home/agent/new"] {
        digests.push((file, write(&cluster, "kept", file).await));
        checkpoint(&cluster, "kept.home").await;
    }
    create(&cluster, "doomed", HOME).await;
    write(&cluster, "doomed", FILE).await;
    let manifest = cluster.store_dir().join(checkpoint(&cluster, "doomed.home").await.name);
    let garbage = volume_prefix(&cluster, &volume(&cluster, "doomed.home").await.volume_id).await;
    let pack = files(&garbage).into_iter().find(|file| *file != manifest).unwrap();

    // The leader dies after it has deleted the manifest, when it is about to delete the pack.
    let leader = cluster.wait_leader().await;
    let (pid, log) =
        (cluster.nodes[leader].process.as_ref().unwrap().pid(), cluster.folder().join("strace.log"));
    let strace = Strace::inject_on(pid, "?unlink,unlinkat:error=EIO:signal=KILL", &[&pack], &log).await;
    cluster.cli("terminate doomed").await;
    assert_eq!(cluster.wait_ended(leader).await.0, None);
    drop(strace);
    assert!(!manifest.exists());

    wait_collected(&garbage).await;
    wait_collections(&cluster, 1).await;
    cluster.start_node(leader);
    drain(&cluster, &kept, "").await;
    for (file, digest) in digests {
        assert_eq!(read(&cluster, "kept", file).await, digest);
    }
    finish(&cluster).await;
}
