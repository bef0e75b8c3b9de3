//! The flags between an instruction's keyword and its arguments.

use crate::error::{Result, bail};

/// The flags that need no value.
const SWITCHES: [&str; 4] = ["link", "parents", "unpack", "keep-git-dir"];

/// Names and values, without quotes and escapes. Variables are not expanded yet.
pub struct Flags(Vec<(String, String)>);

impl Flags {
    /// Reads the flags at the start of `text`, and advances it past them.
    pub(super) fn take_from(text: &mut &str, keyword: &str, escape: char) -> Result<Self> {
        let known: &[&str] = match keyword {
            "FROM" => &["platform"],
            "RUN" => &["mount", "network", "security"],
            "COPY" => &["from", "chown", "chmod", "link", "exclude", "parents"],
            "ADD" => &["checksum", "chown", "chmod", "link", "exclude", "unpack", "keep-git-dir"],
            "HEALTHCHECK" => &["interval", "timeout", "start-period", "start-interval", "retries"],
            _ => return Ok(Self(Vec::new())),
        };
        let mut flags = Vec::new();
        while let Some(start) = text.strip_prefix("--") {
            let (word, rest) = unquote_word(start, escape);
            *text = rest.trim_start();
            if word.is_empty() {
                break;
            }
            let (name, value) = word.split_once('=').unwrap_or((&word, "true"));
            if !known.contains(&name) {
                bail!("{keyword} --{name} is not supported; {keyword} takes --{}", known.join(", --"));
            }
            if name == word && !SWITCHES.contains(&name) {
                bail!("{keyword} --{name} needs a value; write --{name}=VALUE");
            }
            flags.push((name.to_owned(), value.to_owned()));
        }
        Ok(Self(flags))
    }

    pub fn all(&self, name: &str) -> Vec<&str> {
        self.0.iter().filter(|(found, _)| found == name).map(|(_, value)| value.as_str()).collect()
    }

    /// The last value of a flag, unless it is empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.all(name).pop().filter(|value| !value.is_empty())
    }

    pub fn switch(&self, name: &str) -> Result<Option<bool>> {
        self.get(name).map(|value| parse_boolean(name, value)).transpose()
    }
}

pub fn parse_boolean(name: &str, value: &str) -> Result<bool> {
    match &*value.to_lowercase() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => bail!("{name} must be true or false, not {value:?}"),
    }
}

/// The first word, and the text after it.
fn unquote_word(text: &str, escape: char) -> (String, &str) {
    let mut input = text.chars();
    let mut word = String::new();
    let mut quote = None;
    while let Some(c) = input.next() {
        match quote {
            _ if c == escape => word.extend(input.next()),
            Some(open) if open == c => quote = None,
            None if c == '"' || c == '\'' => quote = Some(c),
            None if c.is_whitespace() => break,
            _ => word.push(c),
        }
    }
    (word, input.as_str())
}
