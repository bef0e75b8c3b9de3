//! One log for all simulated processes, and counters of the rare paths that its lines show.
//!
//! tracing's own registry creates hash tables, which would make the order of all later ones depend on the log level.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::Write as _;

use parking_lot::Mutex;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;

use crate::world;

pub const FILE: &str = "cluster.log";

/// Each rare path, and a part of the line that it logs.
const RARE_PATHS: &[(&str, &str)] = &[
    ("unsynced writes lost", "a power cut lost"),
    ("leader elected", "starting the decider"),
    ("leader without a quorum", "no quorum has confirmed"),
    ("working copy discarded", "discarding its working copy"),
    ("snapshot received", "a snapshot was received"),
    ("snapshot loaded", "loaded the state from a snapshot"),
    ("history fetched", "stored the history from peers"),
    ("leader's disk stalled", "the leader's disk is stalled"),
    ("clock skew noticed", "clock is skewed"),
    ("learner promoted", "promoted the node to voter"),
    ("non-voter joined", "the non-voter has caught up"),
    ("command refused by an agent", "command refused"),
    ("sandbox rescheduled", "rescheduling the sandbox"),
    ("recovery paused", "recovery is paused"),
    ("expiry enforced by a shim", "ended an expired sandbox"),
    ("job outlived its agent", "after its agent had stopped waiting"),
    ("lease enforced by a shim", "whose lease ran out"),
];

static REACHED: Mutex<[u64; RARE_PATHS.len()]> = Mutex::new([0; RARE_PATHS.len()]);

/// How often each rare path was reached.
pub fn rare_paths() -> BTreeMap<String, u64> {
    RARE_PATHS.iter().map(|(name, _)| (*name).to_owned()).zip(*REACHED.lock()).collect()
}

/// Starts the log in the current directory. `more` adds to the default filter.
pub fn start(more: Targets) -> anyhow::Result<()> {
    let level = more.default_level().unwrap_or(LevelFilter::INFO);
    let targets =
        Targets::new().with_default(level).with_target("openraft", LevelFilter::OFF).with_targets(more);
    Ok(tracing::subscriber::set_global_default(Log { targets, file: File::create(FILE)? })?)
}

struct Log {
    targets: Targets,
    file: File,
}

impl Subscriber for Log {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && self.targets.would_enable(metadata.target(), metadata.level())
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        self.targets.iter().map(|(_, level)| level).chain(self.targets.default_level()).max()
    }

    fn event(&self, event: &Event<'_>) {
        let mut line = format!(
            "{:9.3} {:7} {:5}",
            world::now().as_secs_f64(),
            world::current(),
            event.metadata().level()
        );
        event.record(&mut |field: &Field, value: &dyn fmt::Debug| {
            let _ = if field.name() == "message" {
                write!(line, " {value:?}")
            } else {
                write!(line, " {field}={value:?}")
            };
        });
        if let Some(path) = RARE_PATHS.iter().position(|(_, text)| line.contains(text)) {
            REACHED.lock()[path] += 1;
        }
        line.push('\n');
        // A full disk must not change the run.
        let _ = (&self.file).write_all(line.as_bytes());
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
