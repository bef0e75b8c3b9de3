//! Gives each line its level when standard error is systemd's journal, so that `journalctl -p warning` finds the problems.

use std::env;
use std::io::{self, Write};
use std::sync::LazyLock;

use sandkeeper_cli_base::output::Severity;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::queue::Queue;

/// A child inherits the variable even if its standard error is redirected, so the device and the inode must match.
static IS_JOURNAL: LazyLock<bool> = LazyLock::new(|| {
    let own = nix::sys::stat::fstat(io::stderr()).map(|stat| format!("{}:{}", stat.st_dev, stat.st_ino));
    own.is_ok_and(|own| env::var("JOURNAL_STREAM") == Ok(own))
});

pub(super) fn level_of(severity: Severity) -> Level {
    match severity {
        Severity::Note => Level::INFO,
        Severity::Warning => Level::WARN,
        Severity::Error => Level::ERROR,
    }
}

/// `lines`, with their level if they go to the journal.
pub(super) fn with_level(level: Level, lines: &[u8]) -> Vec<u8> {
    if *IS_JOURNAL { with_priority(level, lines) } else { lines.to_vec() }
}

/// Starts each line with its syslog priority, which the journal removes.
fn with_priority(level: Level, lines: &[u8]) -> Vec<u8> {
    let prefix = match level {
        Level::ERROR => b"<3>",
        Level::WARN => b"<4>",
        Level::INFO => b"<6>",
        _ => b"<7>",
    };
    lines.split_inclusive(|byte| *byte == b'\n').flat_map(|line| prefix.iter().chain(line)).copied().collect()
}

/// Writes the log's events to a queue.
#[derive(Clone, Copy)]
pub(super) struct Leveled {
    pub queue: &'static Queue<'static>,
    pub level: Level,
}

impl MakeWriter<'_> for Leveled {
    type Writer = Self;

    fn make_writer(&self) -> Self {
        *self
    }

    fn make_writer_for(&self, event: &Metadata<'_>) -> Self {
        Self { level: *event.level(), ..*self }
    }
}

/// `tracing-subscriber` writes each event with one call.
impl Write for Leveled {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queue.push(with_level(self.level, line));
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_gets_the_priority() {
        assert_eq!(with_priority(Level::ERROR, b"error: a\n<7>b\n"), b"<3>error: a\n<3><7>b\n");
    }
}
