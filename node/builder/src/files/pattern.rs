//! Wildcards in Go's syntax, which Docker uses.

use std::ffi::OsStr;
use std::io;

use glob::MatchOptions;

/// The matcher recurses at each wildcard.
const MAX_BYTES: usize = 1_024;

/// A pattern for a name or a relative path.
pub(crate) struct Pattern(glob::Pattern);

impl Pattern {
    pub(crate) fn has_wildcards(text: &str) -> bool {
        text.contains(['*', '?', '['])
    }

    pub(crate) fn new(text: &str) -> io::Result<Self> {
        if text.len() > MAX_BYTES {
            return Err(io::Error::other(format!("a pattern is longer than {MAX_BYTES} bytes")));
        }
        let (mut input, mut glob) = (text.chars().peekable(), String::new());
        while let Some(c) = input.next() {
            match c {
                '\\' => glob += &glob::Pattern::escape(&input.next().unwrap_or(c).to_string()),
                '[' if input.next_if_eq(&'^').is_some() => glob += "[!",
                '*' if input.peek() == Some(&'*') => {
                    while input.next_if_eq(&'*').is_some() {}
                    // The library accepts `**` only as a whole name.
                    glob += match (glob.is_empty() || glob.ends_with('/'), input.peek()) {
                        (true, Some('/')) => "**",
                        (true, _) => "**/*",
                        (false, _) => "*",
                    };
                }
                _ => glob.push(c),
            }
        }
        let invalid =
            |error: glob::PatternError| io::Error::other(format!("invalid pattern {text:?}: {}", error.msg));
        glob::Pattern::new(&glob).map(Self).map_err(invalid)
    }

    pub(crate) fn matches(&self, path: &OsStr) -> bool {
        let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
        self.0.matches_with(&path.to_string_lossy(), options)
    }
}
