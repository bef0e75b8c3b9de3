//! Both in turns, each time as a new cluster: whoever drifts, drifts for both.

use cluster_tests::{Cluster, Process};
use sandkeeper_load::{DEFAULT_BATCH, Found, Load, Meter, Row, Summary, Work};

use super::AGENTS;
use crate::Args;
use crate::etcd::{Etcd, EtcdWork};
use crate::findings::Findings;
use crate::ours::{self, Fleet, SLOTS};
use crate::progress::Progress;

/// Agents that are filled one after another, each in a pool of its own.
pub const HOT_AGENTS: u64 = 12;

/// Some work, by so many callers.
pub struct Cell<W> {
    /// Its name in tables.
    pub name: &'static str,
    /// What it is.
    pub work: W,
    /// By how many.
    pub callers: &'static [u16],
    /// Requests a second; None: as many as are answered.
    pub rate: Option<u32>,
}

impl<W> Cell<W> {
    /// As many as are answered.
    pub const fn new(name: &'static str, work: W, callers: &'static [u16]) -> Self {
        Self { name, work, callers, rate: None }
    }
}

/// What Sandkeeper is asked for.
#[derive(Clone, Copy)]
pub enum OurWork {
    /// Through all nodes.
    Any(Work),
    /// Through nodes that do not lead.
    Followers(Work),
    /// All want the same agent at a time, from this one on. (Those before it may be full.)
    HotAgent(u64),
}

impl OurWork {
    async fn run(self, cluster: &Cluster, load: Load) -> anyhow::Result<Found> {
        let all: Vec<usize> = (0..cluster.nodes.len()).collect();
        let (work, target) = match self {
            Self::Any(work) => (work, ours::target(cluster, &all, load.callers).await?),
            Self::Followers(work) => {
                let leader = cluster.wait_leader().await;
                let followers: Vec<_> = all.into_iter().filter(|node| *node != leader).collect();
                (work, ours::target(cluster, &followers, load.callers).await?)
            }
            Self::HotAgent(first) => {
                let pools = (first..HOT_AGENTS).map(hot_pool).collect();
                let target = ours::target(cluster, &all, load.callers).await?;
                (Work::Create, target.with_pools(pools, SLOTS))
            }
        };
        let leader = cluster.wait_leader().await;
        let pid = |process: &Option<Process>| process.as_ref().map(Process::pid);
        let nodes = cluster.nodes.iter().filter_map(|node| pid(&node.process));
        let meter = Meter::start(
            &cluster.nodes[leader].data_dir,
            pid(&cluster.nodes[leader].process),
            nodes,
            pid(&cluster.agents[0].process),
        );
        let found = work.run(&target, load, DEFAULT_BATCH).await?;
        Ok(Found { costs: meter.stop(found.done), ..found })
    }
}

fn hot_pool(number: u64) -> String {
    format!("hot-{number}")
}

/// Medians over the rounds.
pub struct Measured {
    /// Sandkeeper's.
    pub ours: Vec<Summary>,
    /// etcd's.
    pub theirs: Vec<Summary>,
}

/// Measures all cells of both.
pub async fn in_turns(
    args: &Args,
    progress: &Progress,
    ours: &[Cell<OurWork>],
    theirs: &[Cell<EtcdWork>],
) -> anyhow::Result<Measured> {
    let (mut our_rows, mut their_rows) = (Vec::new(), Vec::new());
    let hot = ours.iter().any(|cell| matches!(cell.work, OurWork::HotAgent(_)));
    let mut fleets = vec![Fleet::of(AGENTS)];
    fleets.extend((0..HOT_AGENTS).filter(|_| hot).map(|number| Fleet { agents: 1, pool: hot_pool(number) }));
    for round in 1..=args.rounds {
        let mut turns = [true, false];
        // Whoever comes second finds a warmer machine.
        turns.rotate_left(usize::from(round % 2));
        for is_ours in turns {
            if is_ours {
                progress.tell(format!("round {round} of {}: Sandkeeper", args.rounds));
                let cluster = ours::start(&fleets, &[]).await;
                for (cell, load) in loads(args, ours) {
                    note(&mut our_rows, cell.name, load.callers, cell.work.run(&cluster, load).await?);
                }
            } else if !theirs.is_empty() {
                progress.tell(format!("round {round} of {}: etcd", args.rounds));
                let etcd = Etcd::start().await?;
                for (cell, load) in loads(args, theirs) {
                    note(&mut their_rows, cell.name, load.callers, cell.work.run(&etcd, load).await?);
                }
            }
        }
    }
    let summaries = |rows: Vec<Row>| rows.iter().map(Row::summary).collect();
    Ok(Measured { ours: summaries(our_rows), theirs: summaries(their_rows) })
}

fn loads<'a, W>(args: &Args, cells: &'a [Cell<W>]) -> impl Iterator<Item = (&'a Cell<W>, Load)> {
    let duration = args.duration;
    let each = move |cell: &'a Cell<W>| {
        cell.callers.iter().map(move |callers| (cell, Load { callers: *callers, duration, rate: cell.rate }))
    };
    cells.iter().flat_map(each)
}

fn note(rows: &mut Vec<Row>, work: &str, callers: u16, found: Found) {
    match rows.iter_mut().find(|row| row.is(work, callers)) {
        Some(row) => row.add(found),
        None => rows.push(Row::new(work, callers, found)),
    }
}

impl Measured {
    /// Sandkeeper's row.
    pub fn mine(&self, work: &str, callers: u16) -> Option<&Summary> {
        find(&self.ours, work, callers)
    }

    /// etcd's row.
    pub fn other(&self, work: &str, callers: u16) -> Option<&Summary> {
        find(&self.theirs, work, callers)
    }

    /// Notes all figures, and a ratio for each pair: `creates/256/per_second`, `creates/256/times/put`.
    pub fn note_figures(&self, findings: &mut Findings, pairs: &[(&str, &[&str])]) {
        for row in &self.ours {
            let name = |figure: &str| format!("{}/{}/{figure}", row.work, row.concurrency);
            findings.figure(name("per_second"), row.per_second);
            findings.figure(name("p50_ms"), row.p50_ms);
            findings.figure(name("p99_ms"), row.p99_ms);
            let others = pairs.iter().filter(|(ours, _)| *ours == row.work).flat_map(|(_, theirs)| *theirs);
            for other in others.filter_map(|work| self.other(work, row.concurrency)) {
                findings.figure(name(&format!("times/{}", other.work)), row.per_second / other.per_second);
                findings.figure(name(&format!("p50_of/{}", other.work)), row.p50_ms / other.p50_ms);
            }
        }
    }

    /// What some of Sandkeeper's rows cost each process, as a table.
    pub fn tell_costs(&self, findings: &mut Findings, rows: &[(&str, u16)]) {
        findings.say("What each process spends on one of them. Bytes to the disk are those of all three nodes, as the disk counts them.");
        let rows = rows.iter().filter_map(|(work, callers)| self.mine(work, *callers)).flat_map(|row| {
            let name = || [row.work.clone(), row.concurrency.to_string()].into_iter();
            row.costs.iter().map(move |cost| name().chain(cost.figures()).collect())
        });
        findings
            .table(&["", "callers", "process", "processor, µs", "to the disk, bytes", "memory, MiB"], rows);
    }

    /// All rows of both, as a table, and which requests failed.
    pub fn tell(&self, findings: &mut Findings) {
        let header = ["", "callers", "/s", "slowest-quickest", "p50 ms", "p99 ms", "p99.9 ms", "max ms"];
        let rows = |whose: &'static str, rows: &[Summary]| {
            rows.iter().map(|row| cells(whose, row)).collect::<Vec<_>>()
        };
        let all = [rows("Sandkeeper", &self.ours), rows("etcd", &self.theirs)].concat();
        findings.table(&header, all);
        for row in self.ours.iter().chain(&self.theirs).filter(|row| !row.errors.is_empty()) {
            let count: u64 = row.errors.values().sum();
            let first = row.errors.keys().next().map(String::as_str).unwrap_or_default();
            let Summary { work, concurrency, .. } = row;
            findings
                .say(format!("**{work}, {concurrency} callers: {count} requests failed, such as: {first}**"));
        }
    }
}

fn find<'a>(rows: &'a [Summary], work: &str, callers: u16) -> Option<&'a Summary> {
    rows.iter().find(|row| row.work == work && row.concurrency == callers)
}

fn cells(whose: &str, row: &Summary) -> Vec<String> {
    let name = [format!("{whose}: {}", row.work), row.concurrency.to_string()];
    name.into_iter().chain(row.figures()).collect()
}
