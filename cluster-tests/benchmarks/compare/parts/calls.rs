//! Reads compared with etcd, batch and stream creates, and full life cycles.

use sandkeeper_load::Work;

use super::turns::{Cell, OurWork, in_turns};
use crate::compare::args::Args;
use crate::compare::etcd::EtcdWork;
use crate::compare::progress::Progress;
use crate::compare::section::Section;

const OURS: [Cell<OurWork>; 6] = [
    Cell::new("get", OurWork::Any(Work::Get), &[1, 64]),
    Cell::new("get, followers only", OurWork::Followers(Work::Get), &[256]),
    Cell::new("get-local", OurWork::Any(Work::GetLocal), &[256]),
    Cell::new("cycle", OurWork::Any(Work::Cycle), &[1, 256]),
    // These run last because the agents are still starting their sandboxes when they finish.
    Cell::new("stream", OurWork::Any(Work::Stream), &[4]),
    Cell::new("batch", OurWork::Any(Work::Batch), &[16]),
];

const THEIRS: [Cell<EtcdWork>; 2] =
    [Cell::new("get", EtcdWork::Get, &[1, 64]), Cell::new("get-local", EtcdWork::GetLocal, &[256])];

const DESCRIPTION: &str = "\
- **get** is a linearizable read, spread over all nodes or over the followers only. [Comparison](#comparison) has 256
  clients on all nodes.
- **get-local** reads the local state of a node (etcd: a serializable read).
- **cycle** is a full life cycle on a simulated agent: create, wait for RUNNING, terminate, wait until it is gone.
- **stream** opens one create stream per client, with 256 creates in flight.
- **batch** creates 64 sandboxes per call. The rate counts sandboxes.";

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let measured = in_turns(args, progress, &OURS, &THEIRS, &[]).await?;
    section.paragraph(DESCRIPTION);
    measured.add_results(section);
    measured.add_costs(section, &[("get", 64), ("batch", 16)]);
    Ok(())
}
