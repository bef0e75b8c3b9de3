//! Wildcards in Go's syntax, which Docker uses. They become regular expressions, which match without backtracking.

use std::ffi::OsStr;
use std::io;

use regex::Regex;

const MAX_BYTES: usize = 1_024;

/// A pattern for a name or a relative path.
pub struct Pattern(Regex);

impl Pattern {
    pub fn has_wildcards(text: &str) -> bool {
        text.contains(['*', '?', '['])
    }

    /// A pattern in which `**` is the same as `*`.
    pub fn name(text: &str) -> io::Result<Self> {
        Self::new(text, false)
    }

    /// A pattern in which `**` matches any number of directories.
    pub fn path(text: &str) -> io::Result<Self> {
        Self::new(text, true)
    }

    fn new(text: &str, is_path: bool) -> io::Result<Self> {
        if text.len() > MAX_BYTES {
            return Err(io::Error::other(format!("a pattern is longer than {MAX_BYTES} bytes")));
        }
        let literal = |c: char| regex::escape(&c.to_string());
        let mut input = text.chars().peekable();
        let mut regex = String::new();
        let mut in_class = false;
        while let Some(c) = input.next() {
            match c {
                '\\' => regex += &literal(input.next().unwrap_or(c)),
                ']' if in_class => {
                    // A set never matches a slash, not even a negated one.
                    regex += "]&&[^/]]";
                    in_class = false;
                }
                '-' if in_class && !regex.ends_with('-') => regex.push(c),
                _ if in_class => regex += &literal(c),
                '[' => {
                    regex += if input.next_if_eq(&'^').is_some() { "[[^" } else { "[[" };
                    regex.extend(input.next_if_eq(&']').map(literal));
                    in_class = true;
                }
                '*' if is_path && input.peek() == Some(&'*') => {
                    while input.next_if_eq(&'*').is_some() {}
                    // `**` matches whole directories, unless it ends the pattern or begins a name.
                    let is_inner = !regex.is_empty() && !regex.ends_with('/') && input.peek().is_some();
                    regex += if input.next_if_eq(&'/').is_some() || is_inner { "(?:.*/)?" } else { ".*" };
                }
                '*' => regex += "[^/]*",
                '?' => regex += "[^/]",
                _ => regex += &literal(c),
            }
        }
        Regex::new(&format!("(?s)^{regex}$")).map(Self).map_err(|_| {
            io::Error::other(format!(
                "invalid pattern {text:?}; write a set like [a-z], and a bracket as \\["
            ))
        })
    }

    pub fn matches(&self, path: &OsStr) -> bool {
        self.0.is_match(&path.to_string_lossy())
    }
}
