//! The benchmark parts. Each part produces one section of the page.

mod calls;
mod comparison;
mod creates;
mod fleet;
mod leaders;
mod placement;
mod starts;
mod turns;
mod watch;

use clap::ValueEnum;

use crate::compare::args::Args;
use crate::compare::progress::Progress;
use crate::compare::section::Section;

/// A part. The variants are in page order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Part {
    /// The main comparison with etcd and Nomad: creates, reads, leader faults, restart time and memory
    Comparison,
    /// Single creates, compared with equivalent designs on etcd
    Creates,
    /// Reads compared with etcd; batch creates, stream creates and full life cycles
    Calls,
    /// Event delivery to 100 and 1,000 watchers, compared with etcd
    Watch,
    /// Write outage during a leadership transfer, compared with etcd
    Leaders,
    /// Control node CPU and memory with 10,000 idle agents
    Fleet,
    /// Process start latency, compared with a plain fork and exec
    Starts,
    /// Placement time with up to 10,000 agents
    Placement,
}

impl Part {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::Comparison => "comparison",
            Self::Creates => "creates",
            Self::Calls => "calls",
            Self::Watch => "watch",
            Self::Leaders => "leaders",
            Self::Fleet => "fleet",
            Self::Starts => "starts",
            Self::Placement => "placement",
        }
    }

    /// Runs the part and returns its results.
    pub async fn measure(self, args: &Args, progress: &Progress) -> anyhow::Result<Section> {
        let mut section = Section::default();
        match self {
            Self::Comparison => Box::pin(comparison::measure(args, &mut section, progress)).await,
            Self::Creates => creates::measure(args, &mut section, progress).await,
            Self::Calls => calls::measure(args, &mut section, progress).await,
            Self::Watch => watch::measure(args, &mut section, progress).await,
            Self::Leaders => Box::pin(leaders::measure(args, &mut section, progress)).await,
            Self::Fleet => fleet::measure(&mut section, progress).await,
            Self::Starts => starts::measure(args, &mut section, progress).await,
            Self::Placement => placement::measure(&mut section, progress),
        }?;
        Ok(section)
    }
}
