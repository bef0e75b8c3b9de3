//! A campaign with real containers that checks that resource usage levels off.
//!
//! Each round runs the workloads under faults, deletes what they created, and measures the idle cluster. The scripts in
//! `cluster-tests/fixtures/soak` do that with the command line and a gateway, and [`levels`] judges the measurements.

pub mod levels;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use sandkeeper_client::v1;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use self::levels::{Levels, ROUNDS, STEADY_ROUNDS};
use super::rig::{REAL_AGENTS, Rig};
use crate::{Cluster, Process, command_of, run_command};

/// The parent of the directories with the scripts.
const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures");
/// The functions of `workloads.sh` that run repeatedly, each in a task of its own.
const WORKLOADS: [&str; 7] = ["containers", "templates", "builds", "jobs", "cases", "egress", "volumes"];
/// The pause between two runs of a workload.
const PAUSE: Duration = Duration::from_secs(3);
/// The time limit of a script, as `timeout` takes it.
const SCRIPT_TIMEOUT: &str = "3m";
/// The number of measurements after each round.
const MEASUREMENTS: u32 = 3;
/// The port is free, because the soak has its own network namespace.
const GATEWAY: &str = "127.0.0.1:7603";

/// The workloads of a soak, and the servers that they need.
pub(super) struct Soak {
    gateway: Process,
    _internet: Process,
    scripts: Scripts,
    /// Each task returns its workload, and whether each run succeeded.
    workloads: JoinSet<(&'static str, Vec<bool>)>,
    /// The processes at the start.
    first_processes: String,
    pub(super) levels: Levels,
}

/// Runs the scripts with these environment variables.
#[derive(Clone)]
struct Scripts(Vec<(&'static str, String)>);

impl Scripts {
    /// Returns the standard output.
    async fn run(&self, script: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = tokio::process::Command::new("timeout");
        command.args(["--verbose", SCRIPT_TIMEOUT, &format!("{SCRIPTS}/soak/{script}")]).args(arguments);
        command.env_clear().envs(self.0.clone()).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.context("cannot run `timeout`")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{script} {} failed: {}", arguments.join(" "), errors.trim());
        Ok(String::from_utf8(output.stdout)?)
    }
}

impl Soak {
    /// Starts the servers of the egress tests and a gateway, and builds the base image.
    pub(super) async fn start(cluster: &mut Cluster) -> anyhow::Result<Self> {
        let folder = cluster.folder().to_owned();
        fs::set_permissions(&folder, Permissions::from_mode(0o711))?;
        let internet = start_internet(cluster).await?;
        let servers: Vec<_> = cluster.nodes.iter().map(|node| node.api.as_str()).collect();
        let text = |path: &Path| path.display().to_string();
        let scripts = Scripts(vec![
            ("PATH", std::env::var("PATH")?),
            ("HOME", text(&folder)),
            ("BINARY", text(&cluster.binary().canonicalize()?)),
            ("GATEWAY", GATEWAY.to_owned()),
            ("SANDKEEPER_SERVERS", servers.join(",")),
            ("SANDKEEPER_CA_FILE", text(&cluster.ca_file())),
            ("SANDKEEPER_TOKEN", cluster.create_token("soak", v1::Role::User, "default").await),
        ]);
        let mut gateway = command_of(cluster.binary());
        gateway.args(["gateway", "--listen", GATEWAY]).envs(scripts.0.clone());
        gateway.env("SANDKEEPER_TOKEN", cluster.create_token("gateway", v1::Role::Gateway, "").await);
        let gateway = Process::start(gateway, &folder.join("gateway.log"));
        scripts.run("workloads.sh", &["prepare"]).await?;
        Ok(Self {
            first_processes: processes(cluster, &gateway),
            gateway,
            _internet: internet,
            scripts,
            workloads: JoinSet::new(),
            levels: Levels::default(),
        })
    }

    /// Repeats each workload in the background until `end`.
    pub(super) fn load(&mut self, rig: &Rig, end: Instant) {
        for workload in WORKLOADS {
            let (scripts, oracle) = (self.scripts.clone(), Arc::clone(&rig.oracle));
            self.workloads.spawn(async move {
                let mut runs = Vec::new();
                while runs.is_empty() || Instant::now() < end {
                    let result = scripts.run("workloads.sh", &[workload]).await;
                    runs.push(result.inspect_err(|error| oracle.remark(&format!("{error:#}"))).is_ok());
                    sleep(PAUSE).await;
                }
                (workload, runs)
            });
        }
    }

    /// Ends a round: waits for the workloads, deletes what they have left, and measures for the duration of `rest`.
    pub(super) async fn measure(&mut self, rig: &Rig, round: usize, rest: Duration) -> anyhow::Result<()> {
        while let Some((workload, runs)) = self.workloads.join_next().await.transpose()? {
            self.levels.count(round, workload, &runs);
        }
        let nodes: Vec<_> =
            rig.cluster.nodes[..rig.nodes].iter().filter_map(|node| node.data_dir.to_str()).collect();
        self.scripts.run("workloads.sh", &[&["rotate_logs"], &nodes[..]].concat()).await?;
        self.scripts.run("workloads.sh", &["clean"]).await?;
        ensure!(!self.gateway.has_ended(), "the gateway has exited");
        let (first, processes) = (&self.first_processes, processes(&rig.cluster, &self.gateway));
        ensure!(
            round >= STEADY_ROUNDS || processes == *first,
            "a process restarted: {first}, then {processes}"
        );
        let arguments = [&[processes.as_str()], &nodes[..]].concat();
        for _ in 0..MEASUREMENTS {
            sleep(rest / MEASUREMENTS).await;
            self.levels.record(round, &self.scripts.run("measure.sh", &arguments).await?)?;
        }
        eprintln!("after round {} of {ROUNDS}: {}", round + 1, self.levels.latest());
        Ok(())
    }
}

/// Starts the servers that sandboxes can reach, and restarts the agents with their certificate authority.
async fn start_internet(cluster: &mut Cluster) -> anyhow::Result<Process> {
    let directory = cluster.folder().join("internet");
    fs::create_dir(&directory)?;
    let script = |name| {
        let mut command = Command::new(format!("{SCRIPTS}/egress/{name}"));
        command.current_dir(&directory);
        command
    };
    let filled = Box::pin(run_command(script("world.sh"))).await;
    ensure!(filled.code == Some(0), "world.sh failed: {}", filled.stderr);
    let mut serve = script("serve.sh");
    serve.arg("/dev/null");
    let internet = Process::start(serve, &directory.with_extension("log"));
    let authority = ("SSL_CERT_FILE".to_owned(), directory.join("authority.crt").display().to_string());
    for agent in 0..REAL_AGENTS {
        tokio::task::block_in_place(|| cluster.stop_agent(agent));
        cluster.agents[agent].environment.push(authority.clone());
        cluster.start_agent(agent);
    }
    cluster.wait_ready().await;
    Ok(internet)
}

/// The running processes to measure, each as `ROLE:PID`.
fn processes(cluster: &Cluster, gateway: &Process) -> String {
    let nodes = cluster.nodes.iter().map(|node| ("nodes", node.process.as_ref()));
    let agents = cluster.agents[..REAL_AGENTS].iter().map(|agent| ("agents", agent.process.as_ref()));
    let all = nodes.chain(agents).chain([("gateway", Some(gateway))]);
    let words: Vec<_> =
        all.filter_map(|(role, process)| Some(format!("{role}:{}", process?.pid()))).collect();
    words.join(" ")
}
