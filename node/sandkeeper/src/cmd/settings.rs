//! Settings files. Flags and `SANDKEEPER_*` variables, which clap handles, take precedence over the file.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};

use crate::error::CliError;
use crate::parse;

/// Reads a TOML settings file. Without a path, every setting is unset.
///
/// # Errors
/// If the file is unreadable or invalid. The message names the file, the line, the key and what was expected.
pub fn read<T: DeserializeOwned + Default>(path: Option<&Path>) -> Result<T, CliError> {
    let Some(path) = path else { return Ok(T::default()) };
    let text = fs::read_to_string(path)
        .with_context(|| format!("cannot read the settings file {}", path.display()))?;
    let file = path.display();
    // A syntax error quotes the offending line.
    let document = toml::Deserializer::parse(&text)
        .map_err(|error| anyhow!("{file}: {}", error.to_string().trim_end()))?;
    serde_path_to_error::deserialize(document).map_err(|error| {
        let (key, cause) = (error.path(), error.inner());
        let offset = cause.span().map_or(0, |span| span.start);
        let line = text.get(..offset).unwrap_or_default().matches('\n').count() + 1;
        let problem = match cause.message().split_once("`, ") {
            Some((start, expected)) if start.starts_with("unknown field") => {
                format!("unknown key, {expected}")
            }
            _ => cause.message().to_owned(),
        };
        anyhow!("{file}:{line}: key `{key}`: {problem}").into()
    })
}

/// Fails if a setting without a default is unset.
pub fn required<T>(value: Option<T>, name: &str) -> Result<T, CliError> {
    value.ok_or_else(|| {
        let (flag, env) = (name.replace('_', "-"), name.to_uppercase());
        CliError::Usage(format!(
            "`{name}` is not set; set --{flag}, SANDKEEPER_{env}, or `{name}` in the settings file"
        ))
    })
}

/// For `deserialize_with`: an optional duration as people write it.
pub fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    human(deserializer, parse::duration)
}

/// For `deserialize_with`: an optional amount of bytes as people write it.
pub fn bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    human(deserializer, parse::bytes)
}

/// For `deserialize_with`: an optional amount of CPU as people write it.
pub fn cpu<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    human(deserializer, parse::cpu)
}

/// For `deserialize_with`: an optional range of ports.
pub fn port_range<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<RangeInclusive<u16>>, D::Error> {
    human(deserializer, parse::port_range)
}

fn human<'de, T, D: Deserializer<'de>>(
    deserializer: D,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, D::Error> {
    let text = match Written::deserialize(deserializer)? {
        Written::Text(text) => text,
        Written::Whole(number) => number.to_string(),
        Written::Fraction(number) => number.to_string(),
    };
    parse(&text).map(Some).map_err(D::Error::custom)
}

/// A string or a number: `cpu = 2` means the same as `cpu = "2"`.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string or a number")]
enum Written {
    Text(String),
    Whole(u64),
    Fraction(f64),
}

/// Resolves a path in the settings file relative to that file's directory.
pub fn beside(config: Option<&Path>, path: Option<PathBuf>) -> Option<PathBuf> {
    match (config.and_then(Path::parent), path) {
        (Some(dir), Some(path)) => Some(dir.join(path)),
        (_, path) => path,
    }
}
