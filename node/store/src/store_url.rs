//! The URL of a store.

use std::fmt;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use url::Url;

const FORMS: &str = "use an absolute path, file:///DIRECTORY, s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or \
                     az://CONTAINER/PREFIX";
const NO_CREDENTIALS: &str =
    "it must not contain credentials; set them in the environment, for example in AWS_ACCESS_KEY_ID";

/// The validated location of a store. It never contains credentials, and its text is canonical.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreUrl {
    text: String,
    pub(crate) location: Location,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    Directory(PathBuf),
    Bucket { service: Service, bucket: String, prefix: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    S3 { endpoint: Option<String>, region: Option<String> },
    Google,
    Azure,
}

/// Why a text is not a [`StoreUrl`]. The message does not repeat the text, which may contain a secret.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid volume store URL: {0}")]
pub struct InvalidUrl(String);

impl InvalidUrl {
    /// What is wrong with the URL, for a message about another kind of store.
    pub fn reason(&self) -> &str {
        &self.0
    }
}

fn invalid(reason: impl Into<String>) -> InvalidUrl {
    InvalidUrl(reason.into())
}

impl StoreUrl {
    /// The URL of a directory, whose path must be absolute.
    pub fn directory(path: &Path) -> Result<Self, InvalidUrl> {
        if path.components().any(|part| part == Component::ParentDir) {
            return Err(invalid("the path must not contain `..`"));
        }
        if path.to_str().is_none_or(|text| text.contains(char::is_control)) {
            return Err(invalid("the path must be UTF-8 without control characters"));
        }
        let path: PathBuf = path.components().collect();
        let url = Url::from_file_path(&path).map_err(|()| invalid("the path must be absolute"))?;
        if path.parent().is_none() {
            return Err(invalid("the root directory cannot be a store"));
        }
        Ok(Self { text: url.into(), location: Location::Directory(path) })
    }

    /// The directory, if the store is one.
    pub fn as_directory(&self) -> Option<&Path> {
        match &self.location {
            Location::Directory(path) => Some(path),
            Location::Bucket { .. } => None,
        }
    }

    fn bucket(url: &Url, service: Service) -> Result<Self, InvalidUrl> {
        let bucket = url.host_str().unwrap_or_default().to_owned();
        if url.port().is_some() {
            return Err(invalid(
                "a bucket has no port; name a server as in s3://BUCKET?endpoint=http://HOST:PORT",
            ));
        }
        if !is_name(&bucket) {
            return Err(invalid("it needs a bucket name of letters, digits, `-`, `_` and `.`"));
        }
        let prefix = url.path().trim_matches('/').to_owned();
        if !prefix.is_empty() && !prefix.split('/').all(is_name) {
            return Err(invalid("each part of the prefix must consist of letters, digits, `-`, `_` and `.`"));
        }
        let mut text = format!("{}://{bucket}/{prefix}", url.scheme()).trim_end_matches('/').to_owned();
        if let Service::S3 { endpoint, region } = &service {
            let options = [("endpoint=", endpoint), ("region=", region)];
            let options = options.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)));
            for ((key, value), separator) in options.zip(["?", "&"]) {
                text.extend([separator, key, value]);
            }
        }
        Ok(Self { text, location: Location::Bucket { service, bucket, prefix } })
    }
}

impl FromStr for StoreUrl {
    type Err = InvalidUrl;

    fn from_str(text: &str) -> Result<Self, InvalidUrl> {
        if text.starts_with('/') {
            return Self::directory(Path::new(text));
        }
        let url = Url::parse(text).ok().filter(|_| text.contains("://"));
        let url = url.ok_or_else(|| invalid(FORMS))?;
        if has_credentials(&url) {
            return Err(invalid(NO_CREDENTIALS));
        }
        if url.fragment().is_some() {
            return Err(invalid("it must not contain `#`"));
        }
        match url.scheme() {
            "s3" => Self::bucket(&url, s3_options(&url)?),
            scheme @ ("file" | "gs" | "az") if url.query().is_some() => {
                Err(invalid(format!("{scheme}:// takes no options")))
            }
            "gs" => Self::bucket(&url, Service::Google),
            "az" => Self::bucket(&url, Service::Azure),
            "file" => match url.to_file_path() {
                Ok(path) => Self::directory(&path),
                Err(()) => {
                    Err(invalid("a file URL has no host; write three slashes, as in file:///DIRECTORY"))
                }
            },
            scheme => Err(invalid(format!("unknown scheme {scheme}://; {FORMS}"))),
        }
    }
}

impl fmt::Display for StoreUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
}

fn has_credentials(url: &Url) -> bool {
    !url.username().is_empty() || url.password().is_some()
}

fn s3_options(url: &Url) -> Result<Service, InvalidUrl> {
    let mut endpoint = None;
    let mut region = None;
    for (key, value) in url.query_pairs() {
        let previous = match &*key {
            "endpoint" => endpoint.replace(parse_endpoint(&value)?),
            "region" if is_name(&value) => region.replace(value.into_owned()),
            "region" => return Err(invalid("the region must be a name such as us-east-1")),
            _ => {
                return Err(invalid(format!(
                    "unknown option {key:?}; the options are endpoint and region, and credentials come from \
                     the environment"
                )));
            }
        };
        if previous.is_some() {
            return Err(invalid(format!("the option {key} is given twice")));
        }
    }
    Ok(Service::S3 { endpoint, region })
}

fn parse_endpoint(text: &str) -> Result<String, InvalidUrl> {
    let is_origin = |url: &Url| {
        matches!(url.scheme(), "http" | "https")
            && url.path() == "/"
            && url.query().is_none()
            && url.fragment().is_none()
    };
    match Url::parse(text) {
        Ok(url) if has_credentials(&url) => Err(invalid(NO_CREDENTIALS)),
        Ok(url) if is_origin(&url) => Ok(url.origin().ascii_serialization()),
        _ => Err(invalid("the endpoint must be http://HOST[:PORT] or https://HOST[:PORT]")),
    }
}
