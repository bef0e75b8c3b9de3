//! Checks the attributes of a new submission.
//!
//! Clients send numbers and booleans as strings too, `null` or `""` for a default, and attributes that do not exist.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use sandkeeper_client::Ceilings;
use serde_json::{Map, Value, json};

use super::error::Error;

pub(super) const BLANK: &str = "can't be blank";
const MAX_WORDS_CHARS: usize = 512;

/// A numeric attribute. Times are in seconds, and sizes in KiB.
#[derive(Clone, Copy)]
pub(super) struct Limit {
    pub name: &'static str,
    min: f64,
    pub default: f64,
    pub max: f64,
}

pub(super) const CPU_TIME: Limit = Limit::new("cpu_time_limit", 0.001, 5.0, 60.0);
pub(super) const EXTRA_TIME: Limit = Limit::new("cpu_extra_time", 0.0, 0.0, 60.0);
pub(super) const WALL_TIME: Limit = Limit::new("wall_time_limit", 0.001, 10.0, 150.0);
pub(super) const MEMORY: Limit = Limit::new("memory_limit", 2048.0, 128_000.0, 2_097_152.0);
pub(super) const STACK: Limit = Limit::new("stack_limit", 128.0, 64_000.0, 2_097_152.0);
pub(super) const PROCESSES: Limit = Limit::new("max_processes_and_or_threads", 1.0, 60.0, 256.0);
pub(super) const FILE_SIZE: Limit = Limit::new("max_file_size", 1.0, 1024.0, 8192.0);
pub(super) const RUNS: Limit = Limit::new("number_of_runs", 1.0, 1.0, 20.0);

impl Limit {
    const fn new(name: &'static str, min: f64, default: f64, max: f64) -> Self {
        Self { name, min, default, max }
    }

    /// Lowers the default and the maximum of a limit in KiB to the namespace's maximum memory.
    pub(super) fn within_memory(self, ceilings: Ceilings) -> Self {
        let lower = |kib: f64| (ceilings.memory(kib as u64 * 1024) / 1024) as f64;
        Self { default: lower(self.default), max: lower(self.max), ..self }
    }
}

/// Reads attributes one by one. An invalid one yields its default, so that one response can name every problem.
pub(super) struct Attributes {
    given: Map<String, Value>,
    /// The attributes that were read, except for data, as responses have them.
    echoed: BTreeMap<&'static str, Value>,
    problems: BTreeMap<&'static str, [String; 1]>,
}

impl Attributes {
    pub(super) fn new(given: Map<String, Value>) -> Self {
        Self { given, echoed: BTreeMap::new(), problems: BTreeMap::new() }
    }

    /// Keeps the first problem of each attribute.
    pub(super) fn reject(&mut self, name: &'static str, problem: impl Into<String>) {
        self.problems.entry(name).or_insert_with(|| [problem.into()]);
    }

    pub(super) fn echo(&mut self, name: &'static str, value: impl Into<Value>) {
        self.echoed.insert(name, value.into());
    }

    /// Returns the attributes to echo, as JSON.
    pub(super) fn finish(self) -> Result<String, Error> {
        if self.problems.is_empty() {
            Ok(json!(self.echoed).to_string())
        } else {
            Err(Error::Attributes(self.problems))
        }
    }

    fn take(&mut self, name: &'static str) -> Option<String> {
        match self.given.remove(name)? {
            Value::Null => None,
            Value::String(text) => Some(text),
            Value::Array(_) | Value::Object(_) => {
                self.reject(name, "must not be an array or an object");
                None
            }
            scalar => Some(scalar.to_string()),
        }
    }

    /// `None`: it is blank or invalid.
    pub(super) fn parse<T, E: ToString>(
        &mut self,
        name: &'static str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Option<T> {
        let text = self.take(name).filter(|text| !text.trim().is_empty())?;
        let parsed = parse(text.trim());
        if let Err(problem) = &parsed {
            self.reject(name, problem.to_string());
        }
        self.echo(name, text);
        parsed.ok()
    }

    pub(super) fn data(&mut self, name: &'static str, is_base64: bool) -> Option<Bytes> {
        let mut text = self.take(name)?;
        if !is_base64 {
            return Some(text.into());
        }
        text.retain(|character| !character.is_ascii_whitespace());
        let decoded = STANDARD_NO_PAD.decode(text.trim_end_matches('=')).map(Bytes::from);
        if let Err(error) = &decoded {
            self.reject(name, format!("is not base64: {error}"));
        }
        decoded.ok()
    }

    fn number(&mut self, Limit { name, min, default, max }: Limit) -> f64 {
        let parse = |text: &str| match text.parse::<f64>() {
            Ok(number) if number < min => Err(format!("must be greater than or equal to {min}")),
            Ok(number) if number > max => Err(format!("must be less than or equal to {max}")),
            Ok(number) if !number.is_nan() => Ok(number),
            _ => Err("is not a number".to_owned()),
        };
        self.parse(name, parse).unwrap_or(default)
    }

    pub(super) fn integer(&mut self, limit: Limit) -> u32 {
        let number = self.number(limit) as u32;
        self.echo(limit.name, number);
        number
    }

    pub(super) fn bytes(&mut self, limit: Limit) -> u64 {
        u64::from(self.integer(limit)) * 1024
    }

    pub(super) fn duration(&mut self, limit: Limit) -> Option<prost_types::Duration> {
        let seconds = self.number(limit);
        self.echo(limit.name, format!("{seconds:?}"));
        std::time::Duration::try_from_secs_f64(seconds).ok()?.try_into().ok()
    }

    pub(super) fn flag(&mut self, name: &'static str) -> bool {
        let parse = |text: &str| match text.to_ascii_lowercase().as_str() {
            "true" | "1" | "t" | "on" => Ok(true),
            "false" | "0" | "f" | "off" => Ok(false),
            _ => Err("must be true or false".to_owned()),
        };
        let flag = self.parse(name, parse).unwrap_or(false);
        self.echo(name, flag);
        flag
    }

    pub(super) fn words(&mut self, name: &'static str) -> Vec<String> {
        self.parse(name, split_words).unwrap_or_default()
    }
}

/// Splits at white space. Quotes and backslashes work as in a shell, but nothing is expanded.
fn split_words(text: &str) -> Result<Vec<String>, String> {
    if text.chars().count() > MAX_WORDS_CHARS || text.contains('\0') {
        return Err(format!("must have at most {MAX_WORDS_CHARS} characters, and no NUL"));
    }
    let mut words = Vec::new();
    let mut word = None::<String>;
    let mut quote = None;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match (quote, character) {
            (Some(open), _) if open == character => quote = None,
            (None, '\'' | '"') => {
                quote = Some(character);
                word.get_or_insert_default();
            }
            (None | Some('"'), '\\') => {
                let escaped = characters.next_if(|next| quote.is_none() || "\"\\$`".contains(*next));
                word.get_or_insert_default().push(escaped.unwrap_or('\\'));
            }
            (None, _) if character.is_ascii_whitespace() => words.extend(word.take()),
            _ => word.get_or_insert_default().push(character),
        }
    }
    words.extend(word);
    if quote.is_some() { Err("has a quote that is not closed".to_owned()) } else { Ok(words) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_judge0_attributes() {
        let samples = [
            r#"{"cpu_time_limit":"1.5","memory_limit":64000,"enable_network":"true"}"#,
            r#"{"stdin":"YW\nI=","compiler_options":"-O2 'a b' \"c\\$\" d\\ e"}"#,
        ];
        test_fuzz::fuzz_text!("Judge0's attributes", samples, |text: &str| {
            let Ok(mut attributes) = serde_json::from_str(text).map(Attributes::new) else { return false };
            assert!((0..=60).contains(&attributes.duration(CPU_TIME).unwrap().seconds));
            assert!((2 << 20..=2 << 30).contains(&attributes.bytes(MEMORY)));
            attributes.flag("enable_network");
            attributes.data("stdin", true);
            for word in attributes.words("compiler_options").into_iter().filter(|word| word.len() < 100) {
                assert_eq!(split_words(&format!("'{}'", word.replace('\'', r"'\''"))).unwrap(), [word]);
            }
            attributes.finish().is_ok()
        });
    }
}
