//! Kills, pauses and partitions agents, and checks that two generations of a sandbox never run at once. The sandboxes log
//! when they run. Exits with 1 if two runs overlap.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use clap::ValueEnum;
use cluster_tests::{Cluster, ClusterOptions, Cut, liveness_log};
use comfy_table::Table;
use indicatif::ProgressBar;
use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use sandkeeper_client::{Client, v1};
use serde::Serialize;

use crate::common::{new_table, progress_bar, rank};

/// The polling interval.
const LOOK: Duration = Duration::from_millis(50);
/// The time limit for a sandbox to recover.
const STUCK: Duration = Duration::from_mins(3);

/// Fail agents that run AUTO_RECREATE sandboxes and check that generations never overlap
///
/// Kills, pauses and partitions agents, and kills leaders. Prints the time until the sandboxes run elsewhere. Needs no
/// root. Run it in a shell that stays open, or with setsid: when a process group loses its shell, the kernel resumes its
/// paused processes.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  cargo measure recovery --rounds 100\n  cargo measure recovery --faults killed"
)]
pub struct Args {
    /// Number of faults to inject
    #[arg(long, default_value_t = 20)]
    rounds: usize,
    /// Number of agents. Fewer than half are down at any time
    #[arg(long, default_value_t = 7)]
    agents: usize,
    /// Number of sandboxes
    #[arg(long, default_value_t = 8)]
    sandboxes: usize,
    /// Recovery timeout and lease of the sandboxes, in seconds
    #[arg(long, default_value_t = 5)]
    recovery_timeout: u32,
    /// Time until a silent agent is marked LOST, in seconds
    #[arg(long, default_value_t = 2)]
    lost_after: u64,
    /// Also kill the leader at every Nth fault; 0 never does
    #[arg(long, default_value_t = 5)]
    kill_leader_every: usize,
    /// Inject only these faults
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = Fault::ALL)]
    faults: Vec<Fault>,
    /// Seed for the choice of agents
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print JSON instead of tables
    #[arg(long)]
    json: bool,
}

/// A fault of an agent. The shims keep running, because they enforce the leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "snake_case")]
enum Fault {
    /// Kill the agent with SIGKILL, then restart it
    Killed,
    /// Pause the agent with SIGSTOP, then resume it
    Stopped,
    /// Block traffic in both directions
    CutOff,
    /// Block traffic from the agent
    Unheard,
    /// Block traffic to the agent
    Deaf,
}

impl Fault {
    const ALL: [Self; 5] = [Self::Killed, Self::Stopped, Self::CutOff, Self::Unheard, Self::Deaf];

    fn name(self) -> &'static str {
        match self {
            Self::Killed => "killed",
            Self::Stopped => "stopped",
            Self::CutOff => "cut off",
            Self::Unheard => "unheard",
            Self::Deaf => "deaf",
        }
    }
}

/// An agent that is down.
#[derive(Debug)]
struct Down {
    agent: usize,
    fault: Fault,
    since: Instant,
    /// The generation of each sandbox that it ran.
    ran: BTreeMap<String, u64>,
}

/// Two overlapping runs of one sandbox.
#[derive(Debug, Serialize)]
struct Overlap {
    sandbox: String,
    /// Hundredths of a second since boot.
    first_lived_until: u64,
    second_lived_from: u64,
}

#[derive(Debug, Serialize)]
struct Report {
    rounds: usize,
    faults: BTreeMap<Fault, usize>,
    leaders_killed: usize,
    recoveries: usize,
    lives: usize,
    /// From the fault until it was seen running elsewhere.
    median_seconds: f64,
    p99_seconds: f64,
    max_seconds: f64,
    overlaps: Vec<Overlap>,
}

pub async fn run(args: Args) -> anyhow::Result<()> {
    ensure!(args.rounds > 0 && args.sandboxes > 0, "--rounds and --sandboxes must be at least 1");
    ensure!(args.agents >= 3, "--agents must be at least 3: fewer than half are down at a time");
    let mut campaign = Campaign::start(&args).await?;
    let result = campaign.run(&args).await;
    campaign.bar.finish_and_clear();
    let report = result.inspect_err(|_| campaign.cluster.keep())?;
    if args.json {
        println!("{}", serde_json::to_string_pretty(&report)?);
    } else {
        println!("{}", report.table());
        for Overlap { sandbox, first_lived_until, second_lived_from } in &report.overlaps {
            println!(
                "OVERLAP: {sandbox}: one generation ran until {first_lived_until}, another from {second_lived_from}"
            );
        }
    }
    if report.overlaps.is_empty() {
        return Ok(());
    }
    campaign.cluster.keep();
    bail!("two generations of a sandbox ran at once")
}

struct Campaign {
    cluster: Cluster,
    client: Client,
    rng: StdRng,
    bar: ProgressBar,
    down: Vec<Down>,
    faults: BTreeMap<Fault, usize>,
    leaders_killed: usize,
    /// A control node to restart.
    dead_node: Option<usize>,
    recovered_after: Vec<f64>,
}

impl Campaign {
    async fn start(args: &Args) -> anyhow::Result<Self> {
        let bar = progress_bar(args.rounds as u64);
        let options = ClusterOptions {
            agents: args.agents,
            slots: args.sandboxes as u64,
            // The nodes then advertise unused addresses, so an agent cannot bypass a cut proxy.
            proxies: true,
            election_ms: None,
            server_flags: vec!["--lost-after".into(), format!("{}s", args.lost_after)],
            ..ClusterOptions::default()
        };
        let cluster = Cluster::start_with(options).await;
        let client = cluster.client();
        for number in 0..args.sandboxes {
            let name = format!("liveness-{number}");
            let envs = [("LIVENESS_LOG".to_owned(), path_of(&cluster, &name).to_string_lossy().into_owned())];
            let request = v1::CreateSandboxRequest {
                failure_policy: v1::FailurePolicy::AutoRecreate.into(),
                recovery_timeout_seconds: args.recovery_timeout,
                envs: envs.into(),
                name,
                command: liveness_log::command(),
                ..v1::CreateSandboxRequest::default()
            };
            client.create(request).await?;
        }
        let rng = StdRng::seed_from_u64(args.seed);
        let (faults, down, recovered_after) = (BTreeMap::new(), Vec::new(), Vec::new());
        Ok(Self {
            cluster,
            client,
            rng,
            bar,
            down,
            faults,
            leaders_killed: 0,
            dead_node: None,
            recovered_after,
        })
    }

    async fn run(&mut self, args: &Args) -> anyhow::Result<Report> {
        let mut begun = 0;
        let mut moved = Instant::now();
        while begun < args.rounds || !self.down.is_empty() {
            tokio::time::sleep(LOOK).await;
            // This fails without a leader. The next poll retries.
            let Ok(sandboxes) = self.sandboxes().await else { continue };
            self.heal(&sandboxes);
            let most = (args.agents - 1) / 2;
            if begun < args.rounds && self.down.len() < most && self.hurt(args, &sandboxes) {
                begun += 1;
                moved = Instant::now();
                self.bar.inc(1);
                if args.kill_leader_every > 0 && begun % args.kill_leader_every == 0 {
                    self.kill_leader().await;
                }
            }
            let (down, back) = (self.down.len(), self.recovered_after.len());
            self.bar.set_message(format!("{down} agents are down, {back} sandboxes were recovered"));
            if moved.elapsed() > STUCK {
                bail!(
                    "recovery has stalled; agents that are down: {:#?}; sandboxes: {sandboxes:#?}",
                    self.down
                );
            }
        }
        self.report(args)
    }

    async fn sandboxes(&self) -> anyhow::Result<Vec<v1::Sandbox>> {
        let client = self.client.with_deadline(Duration::from_secs(2));
        Ok(client.list(v1::ListSandboxesRequest::default()).await?.sandboxes)
    }

    /// Injects a fault into a healthy agent that runs sandboxes, if there is one.
    fn hurt(&mut self, args: &Args, sandboxes: &[v1::Sandbox]) -> bool {
        let running = |agent: usize| {
            let id = &self.cluster.agents[agent].name;
            let here = sandboxes.iter().filter(|found| found.agent_id == *id);
            let here = here.filter(|found| found.phase() == v1::Phase::Running);
            here.map(|found| (found.sandbox_id.clone(), found.generation)).collect::<BTreeMap<_, _>>()
        };
        let up =
            (0..self.cluster.agents.len()).filter(|agent| self.down.iter().all(|down| down.agent != *agent));
        let victims: Vec<_> =
            up.map(|agent| (agent, running(agent))).filter(|(_, ran)| !ran.is_empty()).collect();
        if victims.is_empty() {
            return false;
        }
        let (agent, ran) = victims[self.rng.random_range(0..victims.len())].clone();
        let fault = args.faults[self.rng.random_range(0..args.faults.len())];
        match fault {
            Fault::Killed => self.cluster.kill_agent(agent),
            Fault::Stopped => self.signal(agent, Signal::SIGSTOP),
            Fault::CutOff => self.cluster.cut(agent, Cut::Both),
            Fault::Unheard => self.cluster.cut(agent, Cut::FromAgent),
            Fault::Deaf => self.cluster.cut(agent, Cut::ToAgent),
        }
        *self.faults.entry(fault).or_default() += 1;
        self.down.push(Down { agent, fault, since: Instant::now(), ran });
        true
    }

    fn signal(&self, agent: usize, signal: Signal) {
        if let Some(process) = &self.cluster.agents[agent].process {
            process.signal(signal);
        }
    }

    /// Records recovered sandboxes, and heals agents whose sandboxes have all recovered.
    fn heal(&mut self, sandboxes: &[v1::Sandbox]) {
        let mut healed = Vec::new();
        for down in &mut self.down {
            down.ran.retain(|id, generation| {
                let now = sandboxes.iter().find(|found| found.sandbox_id == *id);
                let back =
                    now.is_some_and(|now| now.generation > *generation && now.phase() == v1::Phase::Running);
                if back {
                    self.recovered_after.push(down.since.elapsed().as_secs_f64());
                }
                !back
            });
            if down.ran.is_empty() {
                healed.push((down.agent, down.fault));
            }
        }
        self.down.retain(|down| !down.ran.is_empty());
        for (agent, fault) in healed {
            match fault {
                Fault::Killed => self.cluster.start_agent(agent),
                Fault::Stopped => self.signal(agent, Signal::SIGCONT),
                Fault::CutOff | Fault::Unheard | Fault::Deaf => self.cluster.cut(agent, Cut::Nothing),
            }
        }
    }

    /// Kills the leader, and restarts the previously killed node.
    async fn kill_leader(&mut self) {
        if let Some(node) = self.dead_node.take() {
            self.cluster.start_node(node);
        }
        let leader = self.cluster.wait_leader().await;
        self.cluster.kill_node(leader);
        self.dead_node = Some(leader);
        self.leaders_killed += 1;
    }

    fn report(&self, args: &Args) -> anyhow::Result<Report> {
        let (mut overlaps, mut count) = (Vec::new(), 0);
        for number in 0..args.sandboxes {
            let name = format!("liveness-{number}");
            let path = path_of(&self.cluster, &name);
            let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
            let lives = liveness_log::lives(&text);
            count += lives.len();
            let found = liveness_log::overlaps(&lives).into_iter();
            overlaps.extend(found.map(|(first_lived_until, second_lived_from)| Overlap {
                sandbox: name.clone(),
                first_lived_until,
                second_lived_from,
            }));
        }
        let mut times = self.recovered_after.clone();
        Ok(Report {
            rounds: args.rounds,
            faults: self.faults.clone(),
            leaders_killed: self.leaders_killed,
            recoveries: times.len(),
            lives: count,
            median_seconds: rank(&mut times, 0.5),
            p99_seconds: rank(&mut times, 0.99),
            max_seconds: rank(&mut times, 1.0),
            overlaps,
        })
    }
}

fn path_of(cluster: &Cluster, name: &str) -> PathBuf {
    Path::new(cluster.folder()).join(name)
}

impl Report {
    fn table(&self) -> Table {
        let mut table = new_table([
            "agents",
            "leaders killed",
            "recovered",
            "runs",
            "overlaps",
            "recovered after: median",
            "p99",
            "max",
        ]);
        let faults = self.faults.iter().map(|(fault, count)| format!("{count} {}", fault.name()));
        let seconds = |seconds: f64| format!("{seconds:.1} s");
        table.add_row([
            faults.collect::<Vec<_>>().join(", "),
            self.leaders_killed.to_string(),
            self.recoveries.to_string(),
            self.lives.to_string(),
            self.overlaps.len().to_string(),
            seconds(self.median_seconds),
            seconds(self.p99_seconds),
            seconds(self.max_seconds),
        ]);
        table
    }
}
