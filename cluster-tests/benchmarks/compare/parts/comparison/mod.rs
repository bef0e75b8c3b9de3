//! The main comparison of Sandkeeper, etcd and Nomad.

mod chart;
mod figure;
mod outages;

use std::time::Duration;

use anyhow::Context;
use sandkeeper_load::{Summary, Work};
use tokio::time::sleep;

use self::figure::{Figure, SYSTEMS, Value, number};
use self::outages::{Fault, failover, memory, restart};
use super::turns::{Cell, OurWork, in_turns};
use crate::compare::args::Args;
use crate::compare::etcd::{self, Etcd, EtcdWork};
use crate::compare::nomad::{Nomad, NomadWork};
use crate::compare::ours::{self, AGENTS, Fleet};
use crate::compare::progress::Progress;
use crate::compare::section::Section;

const CALLERS: u16 = 256;
/// The default duration of a workload. On a slow machine, Nomad needs a warm-up of more than 1 s to reach its read rate.
const DURATION: Duration = Duration::from_secs(6);
/// The most restarts of each idle system.
const RESTARTS: u16 = 3;
/// The time for background work, such as snapshots, before those restarts.
const IDLE: Duration = Duration::from_secs(10);

// Reads run first, because agents and schedulers are still busy after the creates.
const OURS: [Cell<OurWork>; 3] = [
    Cell::new("get", OurWork::Any(Work::Get), &[CALLERS]),
    Cell::new("create", OurWork::Any(Work::Create), &[CALLERS]),
    Cell::new("create, plain calls", OurWork::Plain(Work::Create), &[CALLERS]),
];
const ETCD: [Cell<EtcdWork>; 3] = [
    Cell::new("get", EtcdWork::Get, &[CALLERS]),
    Cell::new("batching scheduler", EtcdWork::BATCHING_SCHEDULER, &[CALLERS]),
    Cell::new("create", EtcdWork::Create(AGENTS), &[CALLERS]),
];
const NOMAD: [Cell<NomadWork>; 2] =
    [Cell::new("get", NomadWork::Get, &[CALLERS]), Cell::new("register", NomadWork::Register, &[CALLERS])];

const INTRODUCTION: &str = "\
Each system runs three nodes with mutual TLS and its default timeouts. They are measured in turns, in one run. Values are
medians, with the range in parentheses. An empty cell was not measured. [Method](#method) has the details.";

const DIFFERENCES: &str = "\
The systems do different amounts of work:

- **Creates.** Sandkeeper places each sandbox on one of 100 simulated agents, which start it and report it during the
  measurement. Its Rust client and its gateway [multiplex](api.md#multiplexed-writes) concurrent writes. Plain calls, one
  for each create, are what all other systems get. Both designs on etcd
  only store a record and have no agents: one uses a transaction for each create, and
  the scheduler batches up to 60 ([Creates](#creates)). Nomad registers a job with one task over HTTP and JSON, and
  responds before placement. It has no client nodes, so its schedulers evaluate each job and place nothing.
- **Reads** fetch one record through all three nodes. Sandkeeper and etcd confirm the leader with a quorum. Nomad's
  default mode forwards the read to the leader, which responds without that. A Nomad job is the largest record, about
  2.7 KB of JSON.
- **Leader faults** are timed from SIGKILL or SIGSTOP until a write through one follower succeeds. The caller gives each
  attempt 250 ms and starts one every 250 ms. Sandkeeper notices that a killed leader's port refuses connections. With a
  frozen leader, the result depends mostly on the election timeout: 500 ms in Sandkeeper, and at least 1 s in the others.
- **A restart** is timed from the start of a killed follower until it serves a consistent read. One follower is killed as
  soon as the last record is written, and more after the cluster has been idle for 10 s. Sandkeeper loads all sandboxes into
  memory. etcd holds as many similar records in a memory-mapped file, whose resident pages count as its memory. The page
  cache is warm.
- **Security.** Sandkeeper also authorizes every call. etcd's authentication and Nomad's ACLs are off.";

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let longer = Args { duration: args.duration.or(Some(DURATION)), ..*args };
    let measured = in_turns(&longer, progress, &OURS, &ETCD, &NOMAD).await?;
    let writes = [
        measured.mine("create", CALLERS),
        measured.other("create", CALLERS),
        measured.other("batching scheduler", CALLERS),
        measured.nomad("register", CALLERS),
    ];
    let reads =
        [measured.mine("get", CALLERS), measured.other("get", CALLERS), None, measured.nomad("get", CALLERS)];
    let plain = measured.mine("create, plain calls", CALLERS);
    let creates = rate("Creates", writes, plain);
    let reads = rate("Consistent reads", reads, None);
    let p99 = |row: &Summary| Value { median: row.p99_ms, range: None };
    let latency = Figure {
        title: format!("Create latency at p99, {CALLERS} callers, ms"),
        higher_is_better: false,
        values: writes.map(|row| row.map(p99)),
        plain_calls: plain.map(p99),
    };
    let [killed, frozen] = Box::pin(failovers(args, progress)).await?;
    let [restarts, idle, resident] = Box::pin(restarts(args, progress)).await?;

    section.paragraph(INTRODUCTION);
    let chart = chart::draw(&[&creates, &reads, &killed, &frozen, &restarts, &resident]);
    section.image("comparison.svg", "Bar charts of the table below", chart);
    let header = [&["Measurement"][..], &SYSTEMS[..]].concat();
    section.table(
        &header,
        [&creates, &latency, &reads, &killed, &frozen, &restarts, &idle, &resident]
            .map(Figure::rows)
            .concat(),
    );
    measured.add_failures(section);
    section.paragraph(DIFFERENCES);
    Ok(())
}

fn rate(what: &str, rows: [Option<&Summary>; 4], plain_calls: Option<&Summary>) -> Figure {
    let value = |row: &Summary| Value {
        median: row.per_second,
        range: Some((row.per_second_min, row.per_second_max)),
    };
    let title = format!("{what} per second, {CALLERS} callers");
    Figure {
        title,
        higher_is_better: true,
        values: rows.map(|row| row.map(value)),
        plain_calls: plain_calls.map(value),
    }
}

/// A figure from the samples of Sandkeeper, etcd and Nomad.
fn cost(title: impl Into<String>, [ours, etcd, nomad]: [Vec<f64>; 3]) -> Figure {
    Figure {
        title: title.into(),
        higher_is_better: false,
        values: [ours, etcd, Vec::new(), nomad].map(Value::of),
        plain_calls: None,
    }
}

async fn failovers(args: &Args, progress: &Progress) -> anyhow::Result<[Figure; 2]> {
    let mut cluster = ours::start(&[Fleet::of(AGENTS)], &[]).await;
    let (mut etcd, mut nomad) = (Etcd::start().await?, Nomad::start().await?);
    let mut samples: [[Vec<f64>; 3]; 2] = Default::default();
    for round in 0..args.rounds {
        progress.set_step(format!("leader faults, round {} of {}", round + 1, args.rounds));
        for (fault, samples) in [Fault::Killed, Fault::Frozen].into_iter().zip(&mut samples) {
            samples[0].push(failover(&mut cluster, fault, round).await.context("Sandkeeper's failover")?);
            samples[1].push(failover(&mut etcd, fault, round).await.context("etcd's failover")?);
            samples[2].push(failover(&mut nomad, fault, round).await.context("Nomad's failover")?);
        }
    }
    let [killed, frozen] = samples;
    Ok([
        cost("Write outage after the leader is killed, ms", killed),
        cost("Write outage after the leader freezes, ms", frozen),
    ])
}

/// The restart time of full nodes right after the writes and when they are idle, and their memory.
async fn restarts(args: &Args, progress: &Progress) -> anyhow::Result<[Figure; 3]> {
    let [mut busy, mut idle, mut resident]: [[Vec<f64>; 3]; 3] = Default::default();
    progress.set_step("filling Sandkeeper");
    let mut cluster = ours::start_for(args.records).await;
    let records = ours::fill(&cluster, args.records).await?;
    resident[0] = memory(&mut cluster);
    busy[0].push(restart(&mut cluster, 0).await.context("Sandkeeper's restart")?);
    progress.set_step("filling etcd");
    let mut etcd = Etcd::start().await?;
    etcd::fill(&etcd, records).await?;
    resident[1] = memory(&mut etcd);
    busy[1].push(restart(&mut etcd, 0).await.context("etcd's restart")?);
    progress.set_step("restarting idle nodes");
    sleep(IDLE).await;
    for round in 1..=args.rounds.min(RESTARTS) {
        idle[0].push(restart(&mut cluster, round).await.context("Sandkeeper's restart")?);
        idle[1].push(restart(&mut etcd, round).await.context("etcd's restart")?);
    }
    let records = number(records as f64);
    Ok([
        cost(format!("Restart right after writing {records} records, s"), busy),
        cost(format!("Restart of an idle node with {records} records, s"), idle),
        cost(format!("Memory per node with {records} records, MiB"), resident),
    ])
}
