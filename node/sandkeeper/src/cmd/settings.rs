//! Settings: flags, then `SANDKEEPER_*`, then a TOML file, then defaults. Flags and environment come from clap; this is
//! the file.

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer};

use crate::error::CliError;
use crate::parse;

/// Reads a settings file; without a path all is unset.
///
/// # Errors
/// With the file, the key and what was expected.
pub fn read<T: DeserializeOwned + Default>(path: Option<&Path>) -> Result<T, CliError> {
    let Some(path) = path else { return Ok(T::default()) };
    let text = fs::read_to_string(path)
        .with_context(|| format!("the settings file {} can't be read", path.display()))?;
    toml::from_str(&text).map_err(|error| CliError::Failed(anyhow!("{}: {error}", path.display())))
}

/// A setting that has no default and was given nowhere.
pub fn required<T>(value: Option<T>, name: &str) -> Result<T, CliError> {
    value.ok_or_else(|| {
        let (flag, env) = (name.replace('_', "-"), name.to_uppercase());
        CliError::Usage(format!(
            "`{name}` is not set: give --{flag}, or SANDKEEPER_{env}, or `{name}` in the settings file"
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

/// `cpu = 2` means what `cpu = "2"` does.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a text or a number")]
enum Written {
    Text(String),
    Whole(u64),
    Fraction(f64),
}

/// A path of the file is relative to the folder of the file.
pub fn beside(config: Option<&Path>, path: Option<PathBuf>) -> Option<PathBuf> {
    match (config.and_then(Path::parent), path) {
        (Some(folder), Some(path)) => Some(folder.join(path)),
        (_, path) => path,
    }
}
