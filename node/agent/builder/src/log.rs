//! The log of a build: bounded, free of secrets, and readable while it grows.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use aho_corasick::{AhoCorasick, AhoCorasickKind, MatchKind};
use parking_lot::Mutex;
use prost::Message as _;
use sandkeeper_proto::v1::{BuildLog, BuildLogEntry, BuildLogKind, BuildLogTask, BuildSecrets};
use sandkeeper_system::unix_time;
use tokio::sync::watch;

const MAX_BYTES: usize = 8 << 20;
/// Output stops here, which leaves space for the remaining steps.
const MAX_OUTPUT_BYTES: usize = 7 << 20;
const MAX_READ_BYTES: usize = 512 << 10;
const MAX_WAIT: Duration = Duration::from_secs(30);
/// Longer lines are split.
const MAX_LINE_BYTES: usize = 8 << 10;
/// At least the encoded size of an entry without its text.
const ENTRY_BYTES: usize = 32;
/// How much of a command's output a failure repeats.
const TAIL_LINES: usize = 20;
const TAIL_BYTES: usize = 3_000;
/// Shorter lines of a secret with several lines, such as a brace, are not masked.
const MIN_SECRET_LINE_BYTES: usize = 4;

/// The log of one build. Clones share it.
#[derive(Clone, Default)]
pub struct Log {
    state: watch::Sender<State>,
    secrets: Arc<OnceLock<AhoCorasick>>,
    /// The entries, each after its length. The lock orders the writers, so that readers never wait for the disk.
    file: Arc<Mutex<Option<File>>>,
}

#[derive(Default)]
struct State {
    log: BuildLog,
    bytes: usize,
    is_truncated: bool,
    is_closed: bool,
}

impl State {
    fn add(&mut self, entry: BuildLogEntry) {
        self.bytes += entry.text.len() + ENTRY_BYTES;
        self.log.entries.push(entry);
    }
}

impl Log {
    /// Makes an empty log continue the one in a file, which is created if necessary. Each new entry is written there
    /// before it can be read, so the offsets of readers stay valid across restarts. This blocks, and so do later entries.
    pub fn continue_in(&self, path: &Path) -> io::Result<()> {
        let mut file = File::options().read(true).append(true).create(true).open(path)?;
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes)?;
        let mut state = State::default();
        let mut rest = &bytes[..];
        let mut intact = 0;
        while let Ok(entry) = BuildLogEntry::decode_length_delimited(&mut rest) {
            state.is_truncated |= state.bytes > MAX_OUTPUT_BYTES && entry.kind() == BuildLogKind::Warning;
            state.add(entry);
            intact = bytes.len() - rest.len();
        }
        // A crash may have left a partial entry.
        file.set_len(intact as u64)?;
        *self.file.lock() = Some(file);
        self.state.send_replace(state);
        Ok(())
    }

    /// Adds a message that belongs to no instruction, such as the progress of a pull.
    pub fn note(&self, text: &str) {
        self.push(BuildLogKind::Unspecified, 0, text);
    }

    /// Returns up to 512 KiB of entries. It waits for one as long as the task asks, but at most 30 seconds.
    pub async fn read(&self, task: &BuildLogTask) -> BuildLog {
        let offset = task.offset as usize;
        let mut changes = self.state.subscribe();
        let ready = changes.wait_for(|state| state.is_closed || state.log.entries.len() > offset);
        drop(tokio::time::timeout(Duration::from_millis(task.wait_millis).min(MAX_WAIT), ready).await);
        let mut bytes = 0;
        let fits = |entry: &&BuildLogEntry| {
            bytes += entry.text.len() + ENTRY_BYTES;
            bytes <= MAX_READ_BYTES
        };
        BuildLog {
            entries: self.state.borrow().log.entries.iter().skip(offset).take_while(fits).cloned().collect(),
        }
    }

    /// Masks these secrets from now on.
    pub(crate) fn hide(&self, secrets: &BuildSecrets) -> io::Result<()> {
        let passwords = secrets.registries.values().map(|login| login.password.as_bytes());
        let values = secrets.files.values().map(|value| &value[..]).chain(passwords).map(<[u8]>::trim_ascii);
        let lines = values.flat_map(|value| {
            let shortest = value.len().clamp(1, MIN_SECRET_LINE_BYTES);
            value
                .split(|byte| is_line_break(*byte))
                .map(<[u8]>::trim_ascii)
                .filter(move |line| line.len() >= shortest)
        });
        let mut builder = AhoCorasick::builder();
        builder.match_kind(MatchKind::LeftmostLongest).kind(Some(AhoCorasickKind::ContiguousNFA));
        let matcher = builder.build(lines).map_err(|error| io::Error::other(error.to_string()))?;
        if matcher.patterns_len() > 0 {
            self.secrets.get_or_init(|| matcher);
        }
        Ok(())
    }

    /// Masks secrets, and then shortens the text to `max_bytes`.
    pub(crate) fn redact(&self, text: &str, max_bytes: usize) -> String {
        let (text, _) = self.mask(text.as_bytes(), text.len());
        if text.len() <= max_bytes {
            text
        } else {
            format!("{}...", &text[..text.floor_char_boundary(max_bytes - 3)])
        }
    }

    /// Masks the first `count` bytes, and the rest of a secret that starts in them. Also returns how many it has read.
    fn mask(&self, bytes: &[u8], count: usize) -> (String, usize) {
        let mut masked = Vec::new();
        let mut read = 0;
        let secrets = self.secrets.get().into_iter().flat_map(|secrets| secrets.find_iter(bytes));
        for secret in secrets.take_while(|secret| secret.start() < count) {
            masked.extend_from_slice(&bytes[read..secret.start()]);
            masked.extend_from_slice(b"****");
            read = secret.end();
        }
        masked.extend_from_slice(&bytes[read..count.max(read)]);
        (String::from_utf8_lossy(&masked).into_owned(), count.max(read))
    }

    pub(crate) fn push(&self, kind: BuildLogKind, line: u32, text: &str) {
        self.append(kind, line, self.redact(text, MAX_LINE_BYTES));
    }

    fn append(&self, mut kind: BuildLogKind, line: u32, mut text: String) {
        let mut file = self.file.lock();
        let State { bytes, is_truncated, is_closed, .. } = *self.state.borrow();
        let truncates = kind == BuildLogKind::Output && bytes > MAX_OUTPUT_BYTES;
        if truncates {
            if is_truncated {
                return;
            }
            kind = BuildLogKind::Warning;
            text = format!("the log has reached {} MiB; further output is left out", MAX_OUTPUT_BYTES >> 20);
        }
        if is_closed || bytes + text.len() + ENTRY_BYTES > MAX_BYTES {
            return;
        }
        let time = unix_time::now_nanos();
        let entry = BuildLogEntry { time, kind: kind.into(), line, text };
        let written = file.as_mut().map(|file| file.write_all(&entry.encode_length_delimited_to_vec()));
        if let Some(Err(error)) = written {
            tracing::warn!(%error, "the rest of a build's log will not survive a restart of the agent");
            *file = None;
        }
        self.state.send_modify(|state| {
            state.is_truncated |= truncates;
            state.add(entry);
        });
    }

    /// Ends the log, and returns its encoding.
    pub(crate) fn close(&self) -> Vec<u8> {
        self.state.send_modify(|state| state.is_closed = true);
        self.state.borrow().log.encode_to_vec()
    }
}

fn is_line_break(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}

/// Splits the output of one command into entries.
pub(crate) struct Output<'a> {
    log: &'a Log,
    line: u32,
    pending: Vec<u8>,
    after_return: bool,
    tail: VecDeque<String>,
}

impl<'a> Output<'a> {
    pub(crate) fn new(log: &'a Log, line: u32) -> Self {
        Self { log, line, pending: Vec::new(), after_return: false, tail: VecDeque::new() }
    }

    pub(crate) fn write(&mut self, bytes: &[u8]) {
        // A long line is split only when a secret across the split would be complete.
        let limit = MAX_LINE_BYTES + self.log.secrets.get().map_or(0, AhoCorasick::max_pattern_len);
        for &byte in bytes {
            if !is_line_break(byte) {
                self.pending.push(byte);
                if self.pending.len() > limit {
                    self.emit();
                }
            } else if self.pending.is_empty() && byte == b'\n' && !self.after_return {
                self.emit();
            } else {
                self.flush();
            }
            self.after_return = byte == b'\r';
        }
    }

    /// Returns the end of the output.
    pub(crate) fn finish(mut self) -> String {
        self.flush();
        let tail = Vec::from(self.tail).join("\n");
        tail[tail.ceil_char_boundary(tail.len().saturating_sub(TAIL_BYTES))..].trim_end().to_owned()
    }

    fn flush(&mut self) {
        while !self.pending.is_empty() {
            self.emit();
        }
    }

    fn emit(&mut self) {
        let (text, read) = self.log.mask(&self.pending, self.pending.len().min(MAX_LINE_BYTES));
        self.pending.drain(..read);
        if self.tail.len() == TAIL_LINES {
            self.tail.pop_front();
        }
        self.tail.push_back(text.clone());
        self.log.append(BuildLogKind::Output, self.line, text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_masked_across_writes_and_split_lines() {
        let log = Log::default();
        let mut secrets = BuildSecrets::default();
        secrets.files.insert("key".into(), b"{\r\nfirst-line\nsecond-line\n".to_vec());
        log.hide(&secrets).unwrap();
        let mut output = Output::new(&log, 1);
        let padding = "x".repeat(MAX_LINE_BYTES - 3);
        for part in ["{ first", "-line\r\n\n", &padding, "second-line and the rest"] {
            output.write(part.as_bytes());
        }
        assert!(output.finish().ends_with("x****\n and the rest"));
        let entries = BuildLog::decode(&log.close()[..]).unwrap().entries;
        let texts: Vec<_> = entries.iter().map(|entry| entry.text.trim_start_matches('x')).collect();
        assert_eq!(texts, ["{ ****", "", "****", " and the rest"]);
    }

    #[tokio::test]
    async fn a_full_log_still_takes_steps_and_is_read_in_parts() {
        let log = Log::default();
        for _ in 0..2_000 {
            log.push(BuildLogKind::Output, 1, &"x".repeat(MAX_LINE_BYTES));
        }
        log.push(BuildLogKind::Step, 2, "next");
        let encoded = log.close();
        assert!(encoded.len() <= MAX_BYTES);
        let entries = BuildLog::decode(&encoded[..]).unwrap().entries;
        let kinds: Vec<_> = entries.iter().rev().take(3).map(BuildLogEntry::kind).collect();
        assert_eq!(kinds, [BuildLogKind::Step, BuildLogKind::Warning, BuildLogKind::Output]);
        let part = log.read(&BuildLogTask { offset: 1, wait_millis: 0 }).await;
        assert!(part.encoded_len() <= MAX_READ_BYTES);
        assert_eq!(part.entries[0], entries[1]);
    }

    #[test]
    fn a_log_continues_in_its_file_after_a_torn_entry() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let run = |text| {
            let log = Log::default();
            log.continue_in(file.path()).unwrap();
            log.note(text);
            BuildLog::decode(&log.close()[..]).unwrap().entries
        };
        run("one");
        run("torn");
        file.as_file().set_len(file.as_file().metadata().unwrap().len() - 1).unwrap();
        run("two");
        let texts: Vec<_> = run("three").into_iter().map(|entry| entry.text).collect();
        assert_eq!(texts, ["one", "two", "three"]);
    }

    #[test]
    fn fuzz_build_output() {
        let mut secrets = BuildSecrets::default();
        secrets.files.insert("key".into(), b"hunter2".to_vec());
        let long = "é".repeat(MAX_LINE_BYTES / 2 - 2) + "hunter2hunter2";
        test_fuzz::fuzz_text!("build output", ["a hunter2\r\n\nb\rhunter2", &long], |text: &str| {
            let log = Log::default();
            log.hide(&secrets).unwrap();
            let mut output = Output::new(&log, 1);
            text.as_bytes().chunks(5).for_each(|part| output.write(part));
            assert!(!output.finish().contains("hunter2"));
            let entries = BuildLog::decode(&log.close()[..]).unwrap().entries;
            let stars: usize = entries.iter().map(|entry| entry.text.matches('*').count()).sum();
            assert_eq!(stars, text.replace("hunter2", "****").matches('*').count());
            true
        });
    }
}
