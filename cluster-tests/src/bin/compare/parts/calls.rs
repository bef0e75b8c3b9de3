//! Reads beside etcd's; creates by batches and streams; whole lives.

use sandkeeper_load::{DEFAULT_BATCH, Work};

use super::turns::{Cell, OurWork, in_turns};
use crate::Args;
use crate::etcd::EtcdWork;
use crate::findings::Findings;
use crate::progress::Progress;

const OURS: [Cell<OurWork>; 6] = [
    Cell::new("get", OurWork::Any(Work::Get), &[1, 256]),
    Cell::new("get, followers only", OurWork::Followers(Work::Get), &[256]),
    Cell::new("get-local", OurWork::Any(Work::GetLocal), &[256]),
    Cell::new("cycle", OurWork::Any(Work::Cycle), &[1, 256]),
    // What these make is still being started when they have ended, so they are the last.
    Cell::new("stream", OurWork::Any(Work::Stream), &[4]),
    Cell::new("batch", OurWork::Any(Work::Batch), &[16]),
];

const THEIRS: [Cell<EtcdWork>; 2] =
    [Cell::new("get", EtcdWork::Get, &[1, 256]), Cell::new("get-local", EtcdWork::GetLocal, &[256])];

/// See the module.
pub async fn measure(args: &Args, findings: &mut Findings, progress: &Progress) -> anyhow::Result<()> {
    let measured = in_turns(args, progress, &OURS, &THEIRS).await?;
    findings.say(format!(
        "**get** is linearizable, and goes to all nodes, but where it says that only those are asked that do not lead; **get-local** is answered by the node that is asked as it is (etcd: serializable). A \
         **stream** is one for each caller, with 256 creates on their way; a **batch** has {DEFAULT_BATCH} sandboxes, and sandboxes are counted. A **cycle** is a whole life: a create that is answered when \
         the sandbox runs (on a simulated agent), its termination, and the wait until it is gone.",
    ));
    measured.tell(findings);
    measured.tell_costs(findings, &[("get", 256), ("batch", 16)]);
    measured.note_figures(findings, &[("get", &["get"]), ("get-local", &["get-local"])]);
    if let (Some(mine), Some(other)) = (measured.mine("get, followers only", 256), measured.other("get", 256))
    {
        findings.figure("get, followers only/256/times/get", mine.per_second / other.per_second);
    }
    Ok(())
}
