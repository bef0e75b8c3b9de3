//! Finds and replaces secrets in text. Errors, the audit log, the logs of shims and activity all use it.
//!
//! Every search takes linear time, because the text may come from a sandbox.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::ops::Range;

use crate::{assignments, formats, service_keys};

/// Stands in for a secret.
pub const REDACTED: &str = "[redacted]";
/// How much more of a long text must be searched than is kept. A private key fits into half of it.
pub const SEARCH_MARGIN: usize = 16 * 1024;

/// A shorter value would also match all kinds of other text.
const MIN_SECRET_BYTES: usize = 4;
/// The minimum for a variable that only its name marks as a secret. It spares values such as that of `USE_SECRET=false`.
const MIN_GUESSED_BYTES: usize = 8;
/// Any part of a secret with this length is found, so the secret is also hidden if it is cut, wrapped or partly escaped.
const PART_BYTES: usize = 16;

/// What a text is. Tokens, passwords in URLs, private keys and known values are found in all kinds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TextKind {
    /// An error or a line of a log. Its advice may have `KEY=VALUE`, which stays.
    Message,
    /// A program's output or source. It loses the values of names such as `PASSWORD` and `api_key`, and the keys of well-known services.
    Output,
    /// A shell's command line. It loses the values of environment variables too.
    Script,
}

/// Finds secrets by their form, and by the values that it knows. `Debug` shows no value.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Redactor {
    values: BTreeSet<String>,
    whole_values: BTreeSet<String>,
}

impl fmt::Debug for Redactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redactor").finish_non_exhaustive()
    }
}

impl Redactor {
    /// Adds the values of secrets.
    pub fn add_secrets<'a>(&mut self, values: impl IntoIterator<Item = &'a String>) {
        self.values.extend(searchable(values));
    }

    /// Adds secrets that the author of the text must not learn. Only their whole values are found, because someone who
    /// knows a part could otherwise guess the rest, one byte at a time.
    pub fn add_whole_secrets<'a>(&mut self, values: impl IntoIterator<Item = &'a String>) {
        self.whole_values.extend(searchable(values));
    }

    /// Adds all that `other` knows.
    pub fn merge(&mut self, other: &Self) {
        self.add_secrets(other.values());
        self.add_whole_secrets(other.whole_values());
    }

    /// Adds the values of those variables whose names suggest a secret.
    pub fn add_variables<'a>(&mut self, variables: impl IntoIterator<Item = (&'a String, &'a String)>) {
        let secret = variables
            .into_iter()
            .filter(|(name, value)| value.len() >= MIN_GUESSED_BYTES && assignments::is_sensitive(name));
        self.add_secrets(secret.map(|(_, value)| value));
    }

    /// The values of [`Self::add_secrets`] and [`Self::add_variables`].
    pub fn values(&self) -> impl Iterator<Item = &String> {
        self.values.iter()
    }

    /// The values of [`Self::add_whole_secrets`].
    pub fn whole_values(&self) -> impl Iterator<Item = &String> {
        self.whole_values.iter()
    }

    /// The text with [`REDACTED`] in place of each secret.
    pub fn redact(&self, text: &str, kind: TextKind) -> String {
        self.redact_from(text, 0, kind)
    }

    /// Like [`Self::redact`], but returns only what follows byte `start`. The rest is searched too.
    pub fn redact_from(&self, text: &str, start: usize, kind: TextKind) -> String {
        Search::new(self).redact(text, start, kind)
    }

    /// Overwrites each secret with asterisks, and keeps the length and the lines. The bytes need not be UTF-8.
    pub fn mask(&self, bytes: &mut [u8], kind: TextKind) {
        let mut text = String::with_capacity(bytes.len());
        for chunk in bytes.utf8_chunks() {
            text.push_str(chunk.valid());
            text.extend(chunk.invalid().iter().map(|_| '?'));
        }
        for secret in Search::new(self).find(&text, kind) {
            bytes[secret].iter_mut().filter(|byte| **byte != b'\n').for_each(|byte| *byte = b'*');
        }
    }

    /// Like [`Self::redact`], for the arguments of a program.
    pub fn redact_arguments(&self, words: &[String]) -> Vec<String> {
        let search = Search::new(self);
        let redact = |(word, start): (&String, Option<usize>)| match start {
            Some(start) => search.redact(&word[..start], 0, TextKind::Output) + REDACTED,
            None => search.redact(word, 0, TextKind::Script),
        };
        words.iter().zip(assignments::values_in_arguments(words)).map(redact).collect()
    }
}

fn searchable<'a>(values: impl IntoIterator<Item = &'a String>) -> impl Iterator<Item = String> {
    let values = values.into_iter().map(|value| value.trim());
    values.filter(|value| value.len() >= MIN_SECRET_BYTES).map(str::to_owned)
}

/// A redactor's values, prepared for searching. This is much larger than they are, so it is not kept.
struct Search<'a> {
    whole: Vec<&'a String>,
    parts: HashSet<&'a [u8]>,
}

impl<'a> Search<'a> {
    fn new(redactor: &'a Redactor) -> Self {
        let short = redactor.values().filter(|value| value.len() < PART_BYTES);
        let parts = redactor.values().flat_map(|value| value.as_bytes().windows(PART_BYTES));
        Self {
            whole: short.chain(redactor.whole_values()).collect(),
            parts: parts.filter(|part| !part.trim_ascii().is_empty()).collect(),
        }
    }

    fn redact(&self, text: &str, start: usize, kind: TextKind) -> String {
        let mut copied = text.ceil_char_boundary(start);
        let mut result = String::new();
        for secret in self.find(text, kind) {
            if secret.end > copied {
                result.extend([&text[copied..secret.start.max(copied)], REDACTED]);
                copied = secret.end;
            }
        }
        result + &text[copied..]
    }

    /// The secrets in their order. Those that overlap or touch are joined.
    fn find(&self, text: &str, kind: TextKind) -> Vec<Range<usize>> {
        let mut found = formats::find(text);
        if kind == TextKind::Message {
            found.extend(formats::mistyped_values(text));
        } else {
            found.extend(assignments::find(text, kind == TextKind::Script));
            found.extend(service_keys::find(text));
        }
        found.extend(self.known_values(text));
        found.retain(|secret| !secret.is_empty());
        found.sort_by_key(|secret| secret.start);
        found.dedup_by(|next, previous| {
            let touches = next.start <= previous.end;
            if touches {
                previous.end = previous.end.max(next.end);
            }
            touches
        });
        found
    }

    fn known_values(&self, text: &str) -> Vec<Range<usize>> {
        let fitting = self.whole.iter().filter(|value| value.len() <= text.len());
        let matches = fitting.flat_map(|value| text.match_indices(value.as_str()));
        let mut found: Vec<_> = matches.map(|(start, value)| start..start + value.len()).collect();
        if !self.parts.is_empty() {
            let windows = text.as_bytes().windows(PART_BYTES);
            let hits = windows.enumerate().filter(|(_, part)| self.parts.contains(part));
            found.extend(hits.map(|(start, _)| {
                text.floor_char_boundary(start)..text.ceil_char_boundary(start + PART_BYTES)
            }));
        }
        found
    }
}
