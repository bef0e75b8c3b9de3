//! Log files of a campaign: all events, all operations, and a timeline around each violation.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sandkeeper_client::v1;

use super::event_counts::name_of;
use super::record::Operation;
use super::violation::Violation;

/// Lines that are kept for a timeline.
const KEPT: usize = 60_000;
/// The number of lines around a violation that its timeline includes, whatever their subject.
const AROUND: usize = 400;

/// A line and its subject.
#[derive(Debug)]
struct Line {
    at: Duration,
    /// Set only for events.
    revision: u64,
    text: String,
}

/// The log files of a campaign.
#[derive(Debug)]
pub struct Timeline {
    folder: PathBuf,
    history: BufWriter<File>,
    operations: BufWriter<File>,
    last: VecDeque<Line>,
}

impl Timeline {
    /// Creates the files in this directory.
    ///
    /// # Errors
    /// If they cannot be created.
    pub fn new(folder: &Path) -> io::Result<Self> {
        let file = |name: &str| File::create(folder.join(name)).map(BufWriter::new);
        let (history, operations) = (file("history.log")?, file("operations.log")?);
        Ok(Self { folder: folder.to_owned(), history, operations, last: VecDeque::new() })
    }

    /// Logs an event when it is first received.
    pub fn event(&mut self, at: Duration, event: &v1::Event) {
        let text = describe(event);
        // A full disk must not stop the campaign. The timeline still has what is known.
        let _ = writeln!(self.history, "{:9.3} {text}", at.as_secs_f64());
        self.push(at, event.revision, text);
    }

    /// Logs a completed call.
    pub fn operation(&mut self, operation: &Operation) {
        let text = operation.to_string();
        let _ = writeln!(self.operations, "{text}");
        self.push(operation.ended, 0, format!("    {text}"));
    }

    /// Logs a fault or another note.
    pub fn note(&mut self, at: Duration, text: &str) {
        let _ = writeln!(self.operations, "{:9.3} == {text}", at.as_secs_f64());
        self.push(at, 0, format!("== {text}"));
    }

    fn push(&mut self, at: Duration, revision: u64, text: String) {
        if self.last.len() == KEPT {
            self.last.pop_front();
        }
        self.last.push_back(Line { at, revision, text });
    }

    /// Writes the timeline: the lines around each violation, those about its sandbox, and all faults.
    ///
    /// # Errors
    /// If it can't be written.
    pub fn write_timeline(&mut self, violations: &[Violation]) -> io::Result<PathBuf> {
        self.history.flush()?;
        self.operations.flush()?;
        let path = self.folder.join("timeline.txt");
        let mut text = String::new();
        for violation in violations {
            let Violation { invariant, what, revision, sandbox_id, seconds } = violation;
            let _ = writeln!(text, "VIOLATION at {seconds:.3} s of {invariant}\n{what}\n");
            let middle = self.last.iter().position(|line| *revision > 0 && line.revision == *revision);
            let middle =
                middle.unwrap_or_else(|| self.last.partition_point(|line| line.at.as_secs_f64() < *seconds));
            for (index, line) in self.last.iter().enumerate() {
                let near = index.abs_diff(middle) <= AROUND;
                let about = !sandbox_id.is_empty() && line.text.contains(sandbox_id.as_str());
                if near || about || line.text.starts_with("==") {
                    let mark = if about { '*' } else { ' ' };
                    let _ = writeln!(text, "{mark}{:9.3} {}", line.at.as_secs_f64(), line.text);
                }
            }
            text.push('\n');
        }
        std::fs::write(&path, text)?;
        Ok(path)
    }
}

/// An event in one line.
fn describe(event: &v1::Event) -> String {
    let kind = name_of(event.r#type());
    let v1::Event { revision, namespace, name, sandbox_id, agent_id, generation, request_id, .. } = event;
    let mut text = format!("{revision} {kind}");
    if !sandbox_id.is_empty() {
        let _ = write!(text, " {namespace}/{name} {sandbox_id}");
    }
    if let Some(volume) = &event.volume {
        let _ = write!(text, " volume {} {}", volume.name, volume.volume_id);
    }
    if let Some(snapshot) = &event.volume_snapshot {
        let _ = write!(text, " snapshot {}", snapshot.name);
    }
    let of_volume = event.volume.as_ref().and_then(|volume| volume.last_checkpoint.as_ref());
    if let Some(checkpoint) = of_volume.or_else(|| event.volume_snapshot.as_ref()?.checkpoint.as_ref()) {
        let _ = write!(text, " checkpoint {}", checkpoint.name);
    }
    if let Some(snapshot) = event.volume_snapshot.as_ref().filter(|snapshot| !snapshot.damage.is_empty()) {
        let _ = write!(text, " damage {:?}", snapshot.damage);
    }
    for (what, value) in [("agent", agent_id), ("request", request_id), ("by", &event.actor)] {
        if !value.is_empty() {
            let _ = write!(text, " {what} {value}");
        }
    }
    if *generation > 0 {
        let _ = write!(text, " generation {generation}");
    }
    if !event.reason.is_empty() {
        let _ = write!(text, " ({})", event.reason);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{allocated, created};
    use crate::chaos::violation::{Breach, Invariant};

    #[test]
    fn the_timeline_includes_lines_related_to_the_violation() {
        let folder = tempfile::tempdir().unwrap();
        let mut timeline = Timeline::new(folder.path()).unwrap();
        timeline.event(Duration::from_secs(1), &created(1, "far-away"));
        for revision in 2..2_000 {
            timeline.event(Duration::from_secs(2), &created(revision, &format!("s{revision}-")));
        }
        timeline.note(Duration::from_secs(3), "a fault");
        timeline.event(Duration::from_secs(3), &allocated(2_000, "far-away", 1));
        let breach = Breach::new(Invariant::Durable, &allocated(2_000, "far-away", 1), "broken");
        let path = timeline.write_timeline(&[Violation::new(breach, Duration::from_secs(3))]).unwrap();
        let text = std::fs::read_to_string(path).unwrap();
        for part in [
            "VIOLATION",
            "broken",
            "*    1.000 1 sandbox_created ns/name-of-far-away",
            "== a fault",
            "s1999-",
        ] {
            assert!(text.contains(part), "{part:?} is missing in {text}");
        }
        assert!(!text.contains("s2-"), "what is far away and about something else is not in it");
        assert_eq!(
            std::fs::read_to_string(folder.path().join("history.log")).unwrap().lines().count(),
            2_000
        );
    }
}
