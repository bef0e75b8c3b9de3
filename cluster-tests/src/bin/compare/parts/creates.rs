//! Creates, one in each call.

use sandkeeper_load::Work;

use super::turns::{Cell, HOT_AGENTS, OurWork, in_turns};
use crate::Args;
use crate::etcd::EtcdWork;
use crate::findings::Findings;
use crate::progress::Progress;

const ALL: &[u16] = &[1, 16, 64, 256];

const OURS: [Cell<OurWork>; 3] = [
    Cell::new("create", OurWork::Any(Work::Create), ALL),
    Cell::new("create, one hot agent", OurWork::HotAgent(0), &[64]),
    Cell::new("create, one hot agent", OurWork::HotAgent(HOT_AGENTS / 2), &[256]),
];

const THEIRS: [Cell<EtcdWork>; 5] = [
    Cell::new("create", EtcdWork::Create(super::AGENTS), ALL),
    Cell::new("create, one hot agent", EtcdWork::Create(1), &[64, 256]),
    Cell::new("scheduler", EtcdWork::Scheduler(1), ALL),
    Cell::new("batching scheduler", EtcdWork::BATCHING_SCHEDULER, &[64, 256]),
    Cell::new("put", EtcdWork::Put, ALL),
];

/// See the module.
pub async fn measure(args: &Args, findings: &mut Findings, progress: &Progress) -> anyhow::Result<()> {
    let measured = in_turns(args, progress, &OURS, &THEIRS).await?;
    findings.say(
        "What etcd is asked for:\n\n\
         - **create**: read one of 100 agents, then a transaction that puts sandbox and agent if the agent is as it was read and the name is free; again with what the answer brings if not. The read \
         is a serializable one, as the transaction finds out what is old. So each of several API servers before etcd can do it.\n\
         - **scheduler**: one process that was elected keeps all capacity in its memory, and answers the same gRPC call as a control node; each create is a transaction that proves the \
         election and puts the sandbox if its name is free. It asks the member that leads. The best that can be built on etcd; how another one takes over is left out.\n\
         - **batching scheduler**: the same, with up to 60 creates in a transaction (a taken name would undo all of them, and have them tried one by one; here none is).\n\
         - **put**: one key, nothing compared.\n\n\
         Sandkeeper's **create** looks at slots, CPU, memory and ports, places, remembers the request for retries, and writes the history; meanwhile its agents, simulated, start what was created and \
         report it, which is decided and written too. With **one hot agent** all callers want the same one.",
    );
    measured.tell(findings);
    let others: &[&str] = &["create", "scheduler", "batching scheduler", "put"];
    measured
        .note_figures(findings, &[("create", others), ("create, one hot agent", &["create, one hot agent"])]);
    let mut rows = Vec::new();
    for callers in ALL {
        let Some(mine) = measured.mine("create", *callers) else { continue };
        let times = |work: &str| {
            let other = measured.other(work, *callers);
            other.map_or_else(String::new, |other| format!("{:.1}", mine.per_second / other.per_second))
        };
        rows.push([vec![format!("{callers} callers")], others.iter().copied().map(times).collect()].concat());
    }
    findings.say("How many times as many creates a second as etcd does of:");
    findings.table(&["", "create", "scheduler", "batching scheduler", "put"], rows);
    measured.tell_costs(findings, &[("create", 1), ("create", 256)]);
    Ok(())
}
