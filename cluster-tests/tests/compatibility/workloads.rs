//! Sandboxes that live through a rolling upgrade, and write to their volumes all the time.

use std::fs;

use cluster_tests::{Cluster, children_of, eventually, http_get};
use sandkeeper_client::v1;
use test_containerd::BUSYBOX;

use crate::cli::json;

/// The agents `a0` and `a2` run processes, and `a1` and `a3` containers.
pub const AGENTS: usize = 4;
/// The pool of the agents that run containers.
pub const CONTAINERS: &str = "containers";

pub fn runs_containers(agent: usize) -> bool {
    agent % 2 == 1
}

/// The other agent with the same runtime.
fn peer(agent: usize) -> usize {
    (agent + 2) % AGENTS
}

/// Each generation of a workload appends numbered lines to a file of its own in each volume.
pub struct Workload {
    name: String,
    id: String,
    agent: usize,
    /// The process id and start time.
    process: (i32, String),
    /// Where a container's web server is published.
    port: Option<usize>,
    /// A directory in each volume.
    dirs: &'static [&'static str],
    /// How many lines were seen of each generation.
    lines: Vec<usize>,
}

impl Workload {
    /// Starts two on an agent. The one with AUTO_RECREATE depends on its lease being renewed.
    pub async fn residents(cluster: &Cluster, agent: usize, has_volumes: bool) -> [Self; 2] {
        let port = runs_containers(agent).then_some(30_000 + agent);
        [
            Self::start(cluster, format!("manual-{agent}"), agent, "manual", port, has_volumes).await,
            Self::start(cluster, format!("leased-{agent}"), agent, "auto-recreate", None, has_volumes).await,
        ]
    }

    /// Starts one that is meant to move between agents of different releases.
    pub async fn mover(cluster: &Cluster, agent: usize) -> Self {
        Self::start(cluster, format!("mover-{agent}"), agent, "manual", None, true).await
    }

    async fn start(
        cluster: &Cluster,
        name: String,
        agent: usize,
        policy: &str,
        port: Option<usize>,
        has_volumes: bool,
    ) -> Self {
        let (volumes, dirs): (_, &[_]) = match (has_volumes, runs_containers(agent)) {
            (false, _) => ("", &[]),
            (true, false) => ("--home-size 32MiB", &["$HOME"]),
            (true, true) => ("--home-size 32MiB --disk 64MiB", &["$HOME", "/etc"]),
        };
        let mut flags = vec![format!("--mode strong --failure-policy {policy} {volumes}")];
        flags.extend(runs_containers(agent).then(|| format!("--pool {CONTAINERS} --image {BUSYBOX}")));
        flags.extend(port.map(|port| format!("--port {port}:80")));
        let script = format!(
            "echo $SANDKEEPER_SANDBOX_ID | tee id; {} n=0; while n=$((n + 1)); do for dir in {}; do \
             printf '%999s\\n' $n >> $dir/lines-$SANDKEEPER_SANDBOX_GENERATION; done; echo $n; sleep 1; done & \
             exec sleep 3600",
            port.map_or("", |_| "httpd;"),
            dirs.join(" ")
        );
        let create = format!("create {name} {} -- {script}", flags.join(" "));
        cluster.cli(&format!("agents cordon a{}", peer(agent))).await;
        let id = json(cluster, &create).await["sandbox"]["sandbox_id"].as_str().unwrap().to_owned();
        cluster.cli(&format!("agents uncordon a{}", peer(agent))).await;
        Self { process: process_of(&id).await, name, id, agent, port, dirs, lines: vec![0] }
    }

    /// Asserts that the same process still runs and serves, and that its log and files have grown without a gap.
    pub async fn check(&mut self, cluster: &Cluster) {
        let (name, id, generation) = (&self.name, format!("{}\n", self.id), self.lines.len());
        let sandbox = cluster.wait_phase(&self.id, v1::Phase::Running).await;
        assert_eq!(
            (sandbox.generation, sandbox.agent_id, &process_of(&self.id).await),
            (generation as u64, format!("a{}", self.agent), &self.process),
            "{name}"
        );
        assert_eq!(cluster.cli(&format!("exec {name} -- cat id")).await, id, "{name}");
        if let Some(port) = self.port {
            assert_eq!(http_get(&format!("127.0.0.1:{port}"), "/id").await, Ok((200, id.clone())), "{name}");
        }
        let before = self.lines[generation - 1];
        // A line is logged after it is written.
        self.lines[generation - 1] = eventually("the workload logs more lines", || async {
            let log = cluster.cli(&format!("logs {name}")).await;
            let lines = log.strip_prefix(&id).map_or(0, |lines| count(name, lines));
            if lines > before { Ok(lines) } else { Err(format!("{name}: {log}")) }
        })
        .await;
        for dir in self.dirs {
            self.assert_files(cluster, &format!("exec {name}"), dir).await;
        }
    }

    async fn assert_files(&self, cluster: &Cluster, command: &str, dir: &str) {
        let script =
            format!("for n in $(seq {}); do tr -d ' ' < {dir}/lines-$n; printf ,; done", self.lines.len());
        let files = cluster.cli(&format!("{command} -- {script}")).await;
        let found: Vec<_> = files.split_terminator(',').map(|lines| count(&self.name, lines)).collect();
        let is_complete = found.len() == self.lines.len()
            && found.iter().zip(&self.lines).all(|(found, seen)| found >= seen);
        assert!(is_complete, "{command}: {dir} has {found:?} of {:?} lines", self.lines);
    }

    /// Asserts that a checkpoint of the running workload's home has every line that was seen.
    pub async fn assert_checkpoint(&self, cluster: &Cluster) {
        let name = &self.name;
        cluster.cli(&format!("volume snapshot create {name} --volume {name}.home")).await;
        self.assert_files(cluster, &format!("run --home-from {name}"), "$HOME").await;
    }

    /// Moves it to the other agent through the store, and checks it there.
    pub async fn relocate(&mut self, cluster: &Cluster) {
        let Self { name, agent, .. } = &*self;
        for line in [
            format!("agents cordon a{agent}"),
            format!("stop {name} --wait"),
            format!("start {name} --wait"),
            format!("agents uncordon a{agent}"),
        ] {
            cluster.cli(&line).await;
        }
        self.agent = peer(self.agent);
        self.process = process_of(&self.id).await;
        self.lines.push(0);
        self.check(cluster).await;
    }
}

/// Counts the complete lines, and asserts that they are numbered from 1.
fn count(name: &str, text: &str) -> usize {
    let lines = text.matches('\n').count();
    assert!(text.lines().take(lines).map(str::parse).eq((1..=lines).map(Ok)), "{name}: {text:?}");
    lines
}

async fn process_of(sandbox_id: &str) -> (i32, String) {
    let find = || {
        let (pid, _) = children_of(sandbox_id).into_iter().find(|(_, command)| command == "sleep 3600")?;
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        // The start time is field 22. The fields after the command's name begin with field 3.
        Some((pid, stat.rsplit_once(')')?.1.split_whitespace().nth(22 - 3)?.to_owned()))
    };
    eventually("the workload runs", || async {
        find().ok_or_else(|| format!("{:?}", children_of(sandbox_id)))
    })
    .await
}
