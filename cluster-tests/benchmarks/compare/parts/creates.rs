//! Single creates, compared with equivalent designs on etcd.

use sandkeeper_load::Work;

use super::turns::{Cell, HOT_AGENTS, OurWork, in_turns};
use crate::compare::args::Args;
use crate::compare::etcd::EtcdWork;
use crate::compare::ours::AGENTS;
use crate::compare::progress::Progress;
use crate::compare::section::Section;

/// The main comparison has 256 clients.
const ALL: &[u16] = &[1, 16, 64];

const OURS: [Cell<OurWork>; 4] = [
    Cell::new("create", OurWork::Any(Work::Create), ALL),
    Cell::new("create, plain calls", OurWork::Plain(Work::Create), &[16, 64]),
    Cell::new("create, one hot agent", OurWork::HotAgent(0), &[64]),
    Cell::new("create, one hot agent", OurWork::HotAgent(HOT_AGENTS / 2), &[256]),
];

const THEIRS: [Cell<EtcdWork>; 5] = [
    Cell::new("create", EtcdWork::Create(AGENTS), ALL),
    Cell::new("create, one hot agent", EtcdWork::Create(1), &[64, 256]),
    Cell::new("scheduler", EtcdWork::Scheduler(1), ALL),
    Cell::new("batching scheduler", EtcdWork::BATCHING_SCHEDULER, &[64]),
    Cell::new("put", EtcdWork::Put, ALL),
];

const DESCRIPTION: &str = "\
[Comparison](#comparison) has the results for 256 clients. Sandkeeper workloads, on 100 simulated agents:

- **create** checks slots, CPU, memory and ports, places the sandbox, records the request for retries and writes the
  history. The agents start the sandboxes and report them during the measurement. Those reports are committed too.
  The Rust client [multiplexes](api.md#multiplexed-writes) concurrent creates.
- **create, plain calls** makes a gRPC call for each create, as other clients do.
- **create, one hot agent** directs all clients to the same agent.

etcd workloads:

- **create** reads one of 100 agent records with a serializable read. A transaction then writes the sandbox and the
  agent if the agent is unchanged and the name is free. On a conflict it retries with the record from the response.
  This is how several stateless API servers would use etcd.
- **scheduler** is one elected process that keeps all capacity in memory and serves the same gRPC call as a control
  node. Each create is one transaction, sent to the etcd leader, that checks the election key and writes the sandbox
  if its name is free. Scheduler failover is not implemented, which favours etcd.
- **batching scheduler** puts up to 60 creates in each transaction. One taken name would fail the whole transaction,
  but no name is taken in this benchmark.
- **put** writes one key unconditionally.";

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let measured = in_turns(args, progress, &OURS, &THEIRS, &[]).await?;
    section.paragraph(DESCRIPTION);
    measured.add_results(section);
    let others: &[&str] = &["create", "scheduler", "batching scheduler", "put"];
    let mut rows = Vec::new();
    for callers in ALL {
        let times = |work: &str| measured.ratio("create", work, *callers).unwrap_or_default();
        rows.push([vec![callers.to_string()], others.iter().copied().map(times).collect()].concat());
    }
    section.paragraph(
        "Sandkeeper's create throughput divided by the throughput of each etcd workload, with its range:",
    );
    section.table(&["Clients", "create", "scheduler", "batching scheduler", "put"], rows);
    measured.add_costs(section, &[("create", 1), ("create", 64), ("create, plain calls", 64)]);
    Ok(())
}
