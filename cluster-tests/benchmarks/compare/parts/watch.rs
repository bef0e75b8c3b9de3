//! Event delivery to watchers, compared with etcd.

use sandkeeper_load::Work;

use super::turns::{Cell, OurWork, in_turns};
use crate::compare::args::Args;
use crate::compare::etcd::EtcdWork;
use crate::compare::progress::Progress;
use crate::compare::section::Section;

const WATCHERS: &[u16] = &[100, 1_000];
/// Writes per second in the latency measurement.
const CALM: Option<u32> = Some(100);

const OURS: OurWork = OurWork::Any(Work::Watch);

const DESCRIPTION: &str = "\
The clients are watchers. Each receives an event for every created sandbox (etcd: for every put under a prefix). The
rate counts deliveries to all watchers. Latency runs from the start of the write to the delivery, so it includes the
write.

- **watch, 100 writes/s** writes at a fixed rate.
- **watch** writes as fast as 16 writers can, and ends when every watcher has received every event.";

/// Runs the part and adds its results to `section`.
pub async fn measure(args: &Args, section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    let ours = [
        Cell { name: "watch, 100 writes/s", work: OURS, callers: WATCHERS, rate: CALM },
        Cell::new("watch", OURS, WATCHERS),
    ];
    let theirs = [
        Cell { name: "watch, 100 writes/s", work: EtcdWork::Watch, callers: WATCHERS, rate: CALM },
        Cell::new("watch", EtcdWork::Watch, WATCHERS),
    ];
    let measured = in_turns(args, progress, &ours, &theirs, &[]).await?;
    section.paragraph(DESCRIPTION);
    measured.add_results(section);
    Ok(())
}
