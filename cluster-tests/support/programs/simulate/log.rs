//! One log for all simulated processes.
//!
//! tracing's own registry creates hash tables, which would make the order of all later ones depend on the log level.

use std::fmt::{self, Write as _};
use std::fs::File;
use std::io::Write as _;

use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::filter::Targets;

use crate::{disk, world};

pub const FILE: &str = "cluster.log";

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
        line.push('\n');
        // A full disk must not change the run.
        let _ = disk::unfailing(|| (&self.file).write_all(line.as_bytes()));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
