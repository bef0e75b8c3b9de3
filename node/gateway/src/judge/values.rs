//! The values that several parts of a job request have: commands, data, files and sizes.

use std::collections::BTreeMap;
use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sandkeeper_client::{parse_size, v1};
use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::error::ApiError;
use crate::transfer::is_blob_digest;

/// A smaller memory limit is most likely a number without its unit.
const MIN_MEMORY_BYTES: u64 = 1 << 20;

/// A script for `/bin/sh -c`, or a program and its arguments.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged, expecting = "must be a shell command, or an array with a program and its arguments")]
pub(super) enum JobCommand {
    Shell(String),
    Words(Vec<String>),
}

impl JobCommand {
    pub(super) fn into_words(self) -> Vec<String> {
        match self {
            Self::Shell(script) if script.trim().is_empty() => Vec::new(),
            Self::Shell(script) => vec!["/bin/sh".to_owned(), "-c".to_owned(), script],
            Self::Words(words) => words,
        }
    }
}

/// Text, or an object that describes the data.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged)]
pub(super) enum JobData {
    Text(String),
    Described(DescribedJobData),
}

/// Exactly one of `text`, `base64` and `blob` is required.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub(super) struct DescribedJobData {
    text: Option<String>,
    base64: Option<String>,
    /// A digest from `POST /v1/blobs` in the job's namespace.
    blob: Option<String>,
    /// Only for files.
    #[serde(default)]
    executable: bool,
}

/// The derived implementation would copy the data once more.
impl<'de> Deserialize<'de> for JobData {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(DataVisitor)
    }
}

struct DataVisitor;

impl<'de> Visitor<'de> for DataVisitor {
    type Value = JobData;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("text, or an object with `text`, `base64` or `blob`")
    }

    fn visit_str<E>(self, text: &str) -> Result<JobData, E> {
        Ok(JobData::Text(text.to_owned()))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<JobData, A::Error> {
        Deserialize::deserialize(MapAccessDeserializer::new(map)).map(JobData::Described)
    }
}

impl JobData {
    fn into_file(self, field: &str, path: String) -> Result<v1::JobFile, ApiError> {
        let DescribedJobData { text, base64, blob, executable } = match self {
            Self::Text(text) => DescribedJobData { text: Some(text), ..DescribedJobData::default() },
            Self::Described(described) => described,
        };
        let mut file = v1::JobFile { path, executable, ..v1::JobFile::default() };
        match (text, base64, blob) {
            (Some(text), None, None) => file.content = text.into(),
            (None, Some(encoded), None) => file.content = decode(field, encoded)?.into(),
            (None, None, Some(digest)) => file.blob = Some(whole_blob(field, digest)?),
            _ => {
                return Err(ApiError::invalid(field, "must have exactly one of `text`, `base64` and `blob`"));
            }
        }
        Ok(file)
    }
}

pub(super) fn data(field: &str, given: Option<JobData>) -> Result<Option<v1::JobData>, ApiError> {
    let Some(given) = given else { return Ok(None) };
    let v1::JobFile { content, blob, executable, .. } = given.into_file(field, String::new())?;
    if executable {
        return Err(ApiError::invalid(field, "is not a file, so it cannot be `executable`"));
    }
    Ok(Some(v1::JobData { content, blob }))
}

pub(super) fn files(
    field: &str,
    given: Option<BTreeMap<String, JobData>>,
) -> Result<Vec<v1::JobFile>, ApiError> {
    given.into_iter().flatten().map(|(path, file)| file.into_file(&format!("{field}.{path}"), path)).collect()
}

/// Accepts the line breaks that the `base64` program writes.
fn decode(field: &str, mut encoded: String) -> Result<Vec<u8>, ApiError> {
    encoded.retain(|character| !matches!(character, '\r' | '\n'));
    let invalid =
        |error| ApiError::invalid(&format!("{field}.base64"), format_args!("is not base64: {error}"));
    STANDARD.decode(encoded).map_err(invalid)
}

fn whole_blob(field: &str, digest: String) -> Result<v1::BlobRange, ApiError> {
    if !is_blob_digest(&digest) {
        let rule = "must be `sha256:` and 64 hexadecimal digits, as POST /v1/blobs returns it";
        return Err(ApiError::invalid(&format!("{field}.blob"), rule));
    }
    Ok(v1::BlobRange { digest, offset: 0, length: None })
}

/// A number of bytes, or a size such as `256MiB`.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(untagged, expecting = r#"must be a number of bytes, or a size such as "256MiB""#)]
pub(super) enum ByteSize {
    Count(u64),
    Text(String),
}

/// Returns 0, which selects the default, only if no size is given.
pub(super) fn size<T: TryFrom<u64>>(field: &str, given: Option<ByteSize>) -> Result<T, ApiError> {
    size_from(1, "must be at least 1", field, given)
}

/// Like [`size`], for a memory limit.
pub(super) fn memory<T: TryFrom<u64>>(field: &str, given: Option<ByteSize>) -> Result<T, ApiError> {
    size_from(MIN_MEMORY_BYTES, r#"is less than 1 MiB; give a unit, as in "256MiB""#, field, given)
}

fn size_from<T: TryFrom<u64>>(
    least: u64,
    rule: &str,
    field: &str,
    given: Option<ByteSize>,
) -> Result<T, ApiError> {
    let bytes = given.map(|given| match given {
        ByteSize::Count(bytes) => Ok(bytes),
        ByteSize::Text(text) => parse_size(&text),
    });
    let bytes = bytes.transpose().map_err(|problem| ApiError::invalid(field, problem))?;
    if bytes.is_some_and(|bytes| bytes < least) {
        return Err(ApiError::invalid(field, rule));
    }
    bytes.unwrap_or(0).try_into().map_err(|_| ApiError::invalid(field, "is too large"))
}
