//! Digests of blobs, and the names and contents of cluster images.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use smol_str::{SmolStr, format_smolstr};

use crate::values::ids::{Digest, Label};

/// A registry's longest name and longest tag.
const MAX_NAME_BYTES: usize = 384;

/// What an image consists of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageContent {
    /// The digest of its manifest or index.
    pub digest: BlobDigest,
    /// The media type of that document.
    pub media_type: SmolStr,
    /// An image of another namespace that has the blobs that `blobs` lacks. It stays for as long as this one.
    #[serde(with = "crate::encoding::tags::BaseImage")]
    pub base: Option<Box<ClusterImage>>,
    /// Its blobs in its own namespace, in ascending order, including that document.
    pub blobs: Vec<BlobDigest>,
}

/// The SHA-256 of a blob.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct BlobDigest(pub [u8; 32]);

impl FromStr for BlobDigest {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix("sha256:").filter(|digits| !digits.contains(char::is_uppercase));
        let bytes = digits.and_then(|digits| hex::FromHex::from_hex(digits).ok());
        bytes.map(Self).ok_or("must be \"sha256:\" and 64 lower-case hexadecimal digits")
    }
}

impl fmt::Display for BlobDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", Digest(self.0))
    }
}

impl fmt::Debug for BlobDigest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// `NAME:TAG` in its shortest form: `docker.io/library/python` is `python:latest`. The default sorts before all names.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ImageName(SmolStr);

impl ImageName {
    /// The name without its tag.
    pub fn repository(&self) -> &str {
        self.0.rsplit_once(':').map_or("", |(repository, _)| repository)
    }

    /// A range of names that includes all tags of its repository. The bounds are not valid names.
    pub fn all_tags(&self) -> Range<Self> {
        // ';' follows ':' in ASCII.
        Self(format_smolstr!("{}:", self.repository()))..Self(format_smolstr!("{};", self.repository()))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.len()
    }
}

impl FromStr for ImageName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches("index.docker.io/").trim_start_matches("docker.io/");
        let text = text.strip_prefix("library/").filter(|rest| !rest.contains('/')).unwrap_or(text);
        let (name, tag) =
            text.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).unwrap_or((text, "latest"));
        let is_word = |word: &str| {
            !matches!(word, "" | "." | "..")
                && word.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c))
        };
        let is_host = |part: &str| {
            let has_port =
                part.split_once(':').is_some_and(|(host, port)| is_word(host) && port.parse::<u16>().is_ok());
            has_port && part != name
        };
        let is_path =
            name.split('/').enumerate().all(|(index, part)| is_word(part) || (index == 0 && is_host(part)));
        if !is_path
            || name.contains(char::is_uppercase)
            || name.starts_with("index.docker.io/")
            || !is_word(tag)
        {
            return Err("must be NAME or NAME:TAG, such as team/app:1.0; a name has lower-case letters, digits and ._-/".into());
        }
        if name.len() + 1 + tag.len() > MAX_NAME_BYTES {
            return Err(format!("must have at most {MAX_NAME_BYTES} characters"));
        }
        Ok(Self(format_smolstr!("{name}:{tag}")))
    }
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The content that an image's name has been resolved to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClusterImage {
    /// The namespace that has its blobs.
    pub namespace: Label,
    /// The digest of its manifest or index.
    pub digest: BlobDigest,
}

impl ClusterImage {
    /// The image with this digest in a namespace.
    pub fn new(namespace: &Label, digest: BlobDigest) -> Self {
        Self { namespace: namespace.clone(), digest }
    }

    /// The name under which agents store and report it.
    pub(crate) fn name_on_agents(&self) -> String {
        format!("cluster.invalid/{}@{}", self.namespace, self.digest)
    }
}
