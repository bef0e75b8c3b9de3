//! Runs the systems in turns on new clusters, so that machine drift affects all equally.

use std::collections::BTreeMap;

use cluster_tests::{Cluster, Process};
use sandkeeper_load::{DEFAULT_BATCH, Found, Load, Meter, Row, Summary, Work};

use crate::common::ratios;
use crate::compare::args::{Args, warm_up};
use crate::compare::etcd::{Etcd, EtcdWork};
use crate::compare::nomad::{Nomad, NomadWork};
use crate::compare::ours::{self, AGENTS, Fleet, SLOTS};
use crate::compare::progress::Progress;
use crate::compare::section::Section;

/// The number of hot agents. Each has its own pool, and they are filled one after another.
pub const HOT_AGENTS: u64 = 20;

const COSTS: &str = "\
Cost of one operation in each Sandkeeper process. Disk bytes are the total for all three nodes, as counted by the
block device. The process `callers` is the load generator.";

/// A workload and the client counts to run it with.
pub struct Cell<W> {
    /// The name in tables.
    pub name: &'static str,
    /// The workload.
    pub work: W,
    /// The client counts.
    pub callers: &'static [u16],
    /// Requests per second, or `None` for a closed loop.
    pub rate: Option<u32>,
}

impl<W> Cell<W> {
    /// A closed-loop workload.
    pub const fn new(name: &'static str, work: W, callers: &'static [u16]) -> Self {
        Self { name, work, callers, rate: None }
    }
}

/// A Sandkeeper workload.
#[derive(Clone, Copy)]
pub enum OurWork {
    /// Sent to all nodes.
    Any(Work),
    /// Sent to all nodes, without multiplexing.
    Plain(Work),
    /// Sent to followers only.
    Followers(Work),
    /// Creates on one hot agent at a time, starting with this one. Earlier ones may be full.
    HotAgent(u64),
}

impl OurWork {
    async fn run(self, cluster: &Cluster, load: Load) -> anyhow::Result<Found> {
        let all: Vec<usize> = (0..cluster.nodes.len()).collect();
        let (work, target) = match self {
            Self::Any(work) => (work, ours::target(cluster, &all, load.callers).await?),
            Self::Plain(work) => (work, ours::target(cluster, &all, load.callers).await?.with_plain_calls()?),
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
        work.run(&target, warm_up(load), DEFAULT_BATCH).await?;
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
    /// Sandkeeper's results.
    pub ours: Vec<Summary>,
    /// etcd's results.
    pub theirs: Vec<Summary>,
    /// Nomad's results.
    pub nomad: Vec<Summary>,
    our_rates: Rates,
    their_rates: Rates,
}

/// The operations per second of each round, by workload and number of callers.
type Rates = BTreeMap<(String, u16), Vec<f64>>;

/// The rounds of one system.
#[derive(Default)]
struct Rounds {
    rows: Vec<Row>,
    rates: Rates,
}

#[derive(Clone, Copy, Debug)]
enum Turn {
    Sandkeeper,
    Etcd,
    Nomad,
}

/// Measures every cell of all systems.
pub async fn in_turns(
    args: &Args,
    progress: &Progress,
    ours: &[Cell<OurWork>],
    theirs: &[Cell<EtcdWork>],
    jobs: &[Cell<NomadWork>],
) -> anyhow::Result<Measured> {
    let mut our_rows = Rounds::default();
    let mut their_rows = Rounds::default();
    let mut nomad_rows = Rounds::default();
    let hot = ours.iter().any(|cell| matches!(cell.work, OurWork::HotAgent(_)));
    let mut fleets = vec![Fleet::of(AGENTS)];
    fleets.extend((0..HOT_AGENTS).filter(|_| hot).map(|number| Fleet { agents: 1, pool: hot_pool(number) }));
    let mut turns = vec![Turn::Sandkeeper, Turn::Etcd];
    turns.extend((!jobs.is_empty()).then_some(Turn::Nomad));
    for round in 1..=args.rounds {
        // Later systems run on a warmer machine, so the order rotates.
        turns.rotate_left(1);
        for turn in &turns {
            progress.set_step(format!("round {round} of {}: {turn:?}", args.rounds));
            match turn {
                Turn::Sandkeeper => {
                    let cluster = ours::start(&fleets, &[]).await;
                    for (cell, load) in loads(*args, ours) {
                        note(&mut our_rows, cell.name, load.callers, cell.work.run(&cluster, load).await?);
                    }
                }
                Turn::Etcd => {
                    let etcd = Etcd::start().await?;
                    for (cell, load) in loads(*args, theirs) {
                        note(&mut their_rows, cell.name, load.callers, cell.work.run(&etcd, load).await?);
                    }
                }
                Turn::Nomad => {
                    let nomad = Nomad::start().await?;
                    for (cell, load) in loads(*args, jobs) {
                        note(&mut nomad_rows, cell.name, load.callers, cell.work.run(&nomad, load).await?);
                    }
                }
            }
        }
    }
    let summaries = |rounds: &Rounds| rounds.rows.iter().map(Row::summary).collect();
    Ok(Measured {
        ours: summaries(&our_rows),
        theirs: summaries(&their_rows),
        nomad: summaries(&nomad_rows),
        our_rates: our_rows.rates,
        their_rates: their_rows.rates,
    })
}

fn loads<'a, W>(args: Args, cells: &'a [Cell<W>]) -> impl Iterator<Item = (&'a Cell<W>, Load)> {
    let each = move |cell: &'a Cell<W>| {
        cell.callers.iter().map(move |callers| (cell, args.load(*callers, cell.rate)))
    };
    cells.iter().flat_map(each)
}

fn note(Rounds { rows, rates }: &mut Rounds, work: &str, callers: u16, found: Found) {
    rates.entry((work.to_owned(), callers)).or_default().push(found.done as f64 / found.took.as_secs_f64());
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

    /// Sandkeeper's rate divided by etcd's in the same round: the median and the range.
    pub fn ratio(&self, ours: &str, theirs: &str, callers: u16) -> Option<String> {
        let ours = self.our_rates.get(&(ours.to_owned(), callers))?;
        Some(ratios(ours, self.their_rates.get(&(theirs.to_owned(), callers))?))
    }

    /// Nomad's row.
    pub fn nomad(&self, work: &str, callers: u16) -> Option<&Summary> {
        find(&self.nomad, work, callers)
    }

    /// Adds a table with the per-process cost of the given Sandkeeper rows.
    pub fn add_costs(&self, section: &mut Section, rows: &[(&str, u16)]) {
        section.paragraph(COSTS);
        let rows = rows.iter().filter_map(|(work, callers)| self.mine(work, *callers)).flat_map(|row| {
            let name = || [row.work.clone(), row.concurrency.to_string()].into_iter();
            row.costs.iter().map(move |cost| name().chain(cost.figures()).collect())
        });
        section.table(&["Workload", "Clients", "Process", "CPU, µs", "Disk, bytes", "Memory, MiB"], rows);
    }

    /// Adds a table with the results of Sandkeeper and etcd, and a note for each row with failed requests.
    pub fn add_results(&self, section: &mut Section) {
        let header = ["Workload", "Clients", "Per second", "Range", "p50 ms", "p99 ms", "p99.9 ms", "Max ms"];
        let rows = |whose: &'static str, rows: &[Summary]| {
            rows.iter().map(|row| cells(whose, row)).collect::<Vec<_>>()
        };
        let all = [rows("Sandkeeper", &self.ours), rows("etcd", &self.theirs)].concat();
        section.table(&header, all);
        self.add_failures(section);
    }

    /// Adds a note for each row with failed requests.
    pub fn add_failures(&self, section: &mut Section) {
        for (whose, rows) in [("Sandkeeper", &self.ours), ("etcd", &self.theirs), ("Nomad", &self.nomad)] {
            for Summary { work, concurrency, errors, .. } in rows {
                let Some(first) = errors.keys().next() else { continue };
                let count: u64 = errors.values().sum();
                section.paragraph(format!(
                    "**{whose}: {work}, {concurrency} clients: {count} requests failed, for example: {first}**"
                ));
            }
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
