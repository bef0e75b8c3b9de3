//! What a build remembers across restarts of its agent. Everything here blocks.
//!
//! ```text
//! run NANOS   an agent has taken up the build, this long after the host's boot
//! busy        the agent's own process works on the build
//! idle        it only waits for a command, or has stopped in good order
//! done PART   a step, or another part of the build, need not be repeated
//! ```
//! A `run` after a `busy` means that the build may have crashed the agent. The file is not synced, because no sandbox
//! survives a reboot.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;
use std::time::Duration;

use sandkeeper_agent_base::boottime::BootTime;

/// The journal of one build. The fields describe its earlier runs.
pub(super) struct Journal {
    file: File,
    done: HashSet<String>,
    /// How long ago the first run began. `None`: this is the first.
    pub(super) age: Option<Duration>,
    /// How often the agent has died while it was busy, since the build last made progress.
    pub(super) crashes: u32,
}

impl Journal {
    /// Begins a run, which is idle at first.
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let earlier = io::read_to_string(&file)?;
        let now = BootTime::now();
        let mut done = HashSet::new();
        let mut age = None;
        let mut crashes = 0;
        let mut is_busy = false;
        for line in earlier.lines() {
            match line.split_once(' ').unwrap_or((line, "")) {
                ("run", nanos) => {
                    age = age.or(nanos.parse().ok().map(|nanos| BootTime(nanos).until(now)));
                    crashes += u32::from(is_busy);
                    is_busy = false;
                }
                ("busy", _) => is_busy = true,
                ("idle", _) => is_busy = false,
                ("done", part) if !done.contains(part) => {
                    done.insert(part.to_owned());
                    crashes = 0;
                }
                _ => {}
            }
        }
        // The first line break ends a line that a full disk has cut.
        file.write_all(format!("\nrun {}\n", now.0).as_bytes())?;
        Ok(Self { file, done, age, crashes: crashes + u32::from(is_busy) })
    }

    pub(super) fn set_busy(&self, is_busy: bool) {
        self.append(if is_busy { "busy\n" } else { "idle\n" });
    }

    pub(super) fn record_done(&self, part: &str) {
        self.append(&format!("done {part}\n"));
    }

    pub(super) fn was_done(&self, part: &str) -> bool {
        self.done.contains(part)
    }

    fn append(&self, line: &str) {
        if let Err(error) = (&self.file).write_all(line.as_bytes()) {
            tracing::warn!(%error, "cannot record the progress of a build");
        }
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_builder::Log;
    use sandkeeper_proto::v1::BuildLogTask;

    use super::*;
    use crate::runtime::oci::build::resume;

    #[tokio::test]
    async fn a_build_resumes_from_its_golden_files() {
        let released = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/0.3.0/sandbox");
        let dir = tempfile::tempdir().unwrap();
        for name in ["build.journal", "build.log"] {
            std::fs::copy(released.join(name), dir.path().join(name)).unwrap();
        }
        let log = Log::default();
        let journal = resume(dir.path(), &log).unwrap();
        assert!(journal.age.is_some());
        assert_eq!(journal.crashes, 0);
        assert!(
            journal.was_done("2 sha256:7f32fd7eb80e8d197b5f42587de7c62ad77048b130379a56957bd6385a81f058")
        );
        let entries = log.read(&BuildLogTask::default()).await.entries;
        let texts: Vec<_> = entries.iter().map(|entry| entry.text.as_str()).collect();
        assert_eq!(
            texts[..3],
            ["[1/2] FROM localhost:1/app:1", "[2/2] RUN echo built >/file; cat /file", "built"]
        );
    }

    #[test]
    fn only_deaths_of_a_busy_agent_without_progress_count_as_crashes() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let open = || Journal::open(file.path()).unwrap();
        assert_eq!(open().age, None);
        for (part, dies_busy, crashes) in [("a", true, 1), ("a", false, 1), ("a", true, 2), ("b", false, 0)] {
            let run = open();
            run.set_busy(true);
            run.record_done(part);
            run.set_busy(dies_busy);
            let next = open();
            assert_eq!(next.crashes, crashes);
            assert!(next.age.is_some() && next.was_done(part) && !next.was_done("c"));
        }
    }
}
