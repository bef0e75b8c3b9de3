//! Builds whose leader, agent, time or disk space is lost.

use std::fs;
use std::path::PathBuf;

use cluster_tests::{Cluster, ClusterOptions, eventually, run_command};
use serde_json::Value;
use test_containerd::Archive;
use test_disks::{FileSystem, LoopDisk};
use uuid::Uuid;

use super::harness::{BASE, build, import, options, start};
use crate::oci::processes_with;

/// A build whose last step waits until the test releases it.
struct Held {
    id: String,
    /// It is in the command line of the step and of its background process.
    mark: String,
    step: PathBuf,
}

impl Held {
    async fn start(cluster: &Cluster, mark: &str) -> Self {
        Self::with_flags(cluster, mark, "").await
    }

    async fn with_flags(cluster: &Cluster, mark: &str, flags: &str) -> Self {
        let steps = format!(
            "RUN echo one >/note\nRUN --mount=type=secret,id=key (sleep 600; : {mark}) & until [ -e /dev/go ]; do sleep 0.1; done; echo two | tee -a /note"
        );
        let started = build(cluster, &format!("{flags}-t app --detach -o json"), &steps).await;
        let response: Value = serde_json::from_str(&started.stdout).expect(&started.stderr);
        Self {
            id: response["build"]["build_id"].as_str().unwrap().to_owned(),
            mark: mark.to_owned(),
            step: Self::wait_step(mark).await,
        }
    }

    async fn wait_step(mark: &str) -> PathBuf {
        eventually("the step runs", || async {
            processes_with(mark).into_iter().next().map(|(_, step)| step).ok_or_else(String::new)
        })
        .await
    }

    /// Releases the step, checks the image, and returns the log.
    async fn finish(&self, cluster: &Cluster) -> String {
        fs::write(self.step.join("root/dev/go"), "").unwrap();
        let log = cluster.cli(&format!("image builds logs -f {}", self.id)).await;
        assert_eq!(cluster.cli("run --image app -- cat /note").await, "one\ntwo\n");
        self.wait_gone().await;
        log
    }

    async fn wait_gone(&self) {
        eventually("the step's processes are gone", || async {
            let left = processes_with(&self.mark);
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
    }
}

/// Waits until the first agent has no sandbox, and no files of an unfinished build.
async fn wait_clean(cluster: &Cluster) {
    eventually("nothing is left", || async {
        let dirs =
            ["sandboxes", "work", "network", "builds"].map(|name| cluster.agents[0].data_dir.join(name));
        let all = dirs.iter().flat_map(|dir| fs::read_dir(dir).unwrap()).map(|entry| entry.unwrap().path());
        // The cache's entries have a record.
        let left: Vec<_> = all.filter(|path| !path.join("record.json").exists()).collect();
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn a_build_finishes_when_the_leader_is_killed() {
    let mut cluster = start(options(3, 1)).await;
    let held = Held::start(&cluster, &Uuid::new_v4().to_string()).await;
    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    // The layers are uploaded during the election.
    let log = held.finish(&cluster).await;
    assert_eq!(log.matches("RUN echo one").count(), 1, "{log}");
    assert!(!log.contains("(cached)"), "{log}");
    wait_clean(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn a_build_repeats_only_its_interrupted_step_when_its_agent_is_stopped_killed_or_lost() {
    let server_flags = vec!["--lost-after=3s".to_owned()];
    let mut cluster = start(ClusterOptions { server_flags, ..options(1, 1) }).await;
    let secret = cluster.folder().join("key");
    fs::write(&secret, "hunter2").unwrap();
    let flags = format!("--no-cache --secret id=key,src={} ", secret.display());
    let mut held = Held::with_flags(&cluster, &Uuid::new_v4().to_string(), &flags).await;
    let follower =
        tokio::spawn(run_command(cluster.admin_command(&format!("image builds logs -f {}", held.id))));
    // These are more kills than a build that crashes its agent gets.
    for round in 0..7 {
        if round == 0 {
            cluster.stop_agent(0)
        } else {
            cluster.kill_agent(0)
        }
        held.wait_gone().await;
        if round == 1 {
            eventually("the agent is lost", || async {
                let agents = cluster.cli("agents list").await;
                if agents.contains("LOST") { Ok(()) } else { Err(agents) }
            })
            .await;
        }
        cluster.start_agent(0);
        held.step = Held::wait_step(&held.mark).await;
    }
    let list = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let files = list(cluster.agents[0].data_dir.join("sandboxes")).flat_map(list);
    assert_eq!(files.filter(|path| path.to_string_lossy().contains("/step-")).count(), 1);

    let log = held.finish(&cluster).await;
    let counts = ["RUN echo one", "RUN --mount", "resuming the build"].map(|text| log.matches(text).count());
    assert_eq!(counts, [1, 8, 7], "{log}");
    let followed = follower.await.unwrap();
    assert_eq!(followed.stdout, log, "{}", followed.stderr);
    wait_clean(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn a_step_is_killed_when_its_build_is_cancelled_or_times_out() {
    let cluster = start(options(1, 1)).await;
    let held = Held::start(&cluster, &Uuid::new_v4().to_string()).await;
    cluster.cli(&format!("image builds cancel {}", held.id)).await;
    held.wait_gone().await;
    let endless = format!("RUN sleep 600; : {}", held.mark);
    build(&cluster, "-t app --timeout 3s", &endless).await.failed_saying(&["timed out after 3s"]);
    held.wait_gone().await;
    wait_clean(&cluster).await;
}

#[tokio::test]
#[ignore = "needs root, loop devices, crun and busybox"]
async fn a_step_is_stopped_before_it_fills_the_disk() {
    let disk = LoopDisk::new(FileSystem::Ext4, 2 << 30);
    let mut cluster = Cluster::prepare(options(1, 1)).await;
    cluster.agents[0].data_dir = disk.path().join("agent");
    cluster.agents[0].flags.push("--disk-reserve=1GiB".to_owned());
    cluster.start_all().await;
    import(&cluster, "default", &Archive::busybox().named(BASE)).await;
    let bystander = Held::start(&cluster, &Uuid::new_v4().to_string()).await;
    let failed =
        build(&cluster, "-t app", "RUN while head -c 16000000 /dev/zero >>/big; do sleep 0.01; done").await;
    failed.failed_saying(&["line 2", "--disk-reserve"]);
    assert!(!failed.stderr.contains("No space left"), "{failed:#?}");
    bystander.finish(&cluster).await;
    wait_clean(&cluster).await;
}
