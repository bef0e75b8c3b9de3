//! Parses an image's index and manifest, and computes digests. Pure.

pub mod platform;

use std::collections::HashMap;
use std::io::{self, Read};

use aws_lc_rs::digest::{Context, SHA256, SHA384, SHA512};
use oci_spec::image::{Descriptor, ImageConfiguration, ImageIndex, ImageManifest, MediaType};
use serde::Deserialize;

use crate::error::FormatError;

/// The largest index, manifest or configuration that is read, in bytes. Most registries accept at most 4 MiB.
pub const MAX_DOCUMENT_BYTES: usize = 8 * 1024 * 1024;

/// Docker's equivalents of the OCI media types.
const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";

/// The media types that are requested from registries.
pub const ACCEPTED: [&str; 4] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    DOCKER_INDEX,
    DOCKER_MANIFEST,
];

/// The labels from which containerd's garbage collector learns a blob's references.
const REFERS_TO_CONTENT: &str = "containerd.io/gc.ref.content";
const REFERS_TO_SNAPSHOT: &str = "containerd.io/gc.ref.snapshot";

/// The target of an image's name.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one at a time, for a moment")]
pub enum Document {
    /// One image for each platform.
    Index(ImageIndex),
    /// The image of one platform.
    Manifest(ImageManifest),
}

/// The fields that identify a document's kind.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Shape {
    media_type: Option<String>,
    manifests: Option<serde::de::IgnoredAny>,
    layers: Option<serde::de::IgnoredAny>,
}

impl Document {
    /// Parses an index or a manifest.
    ///
    /// # Errors
    /// If it is neither. The message says what it is.
    pub fn parse(bytes: &[u8]) -> Result<Self, FormatError> {
        let shape: Shape = serde_json::from_slice(bytes)
            .map_err(|error| FormatError(format!("invalid manifest: {error}")))?;
        let unreadable =
            |error: serde_json::Error| FormatError(format!("cannot parse the manifest: {error}"));
        match shape {
            Shape { manifests: Some(_), .. } => {
                serde_json::from_slice(bytes).map(Self::Index).map_err(unreadable)
            }
            Shape { layers: Some(_), .. } => {
                serde_json::from_slice(bytes).map(Self::Manifest).map_err(unreadable)
            }
            Shape { media_type, .. } => Err(FormatError(format!(
                "not a container image (media type {})",
                media_type.as_deref().unwrap_or("(none)")
            ))),
        }
    }

    /// The media type for its descriptor.
    pub fn media_type(&self) -> MediaType {
        match self {
            Self::Index(index) => index.media_type().clone().unwrap_or(MediaType::ImageIndex),
            Self::Manifest(manifest) => manifest.media_type().clone().unwrap_or(MediaType::ImageManifest),
        }
    }

    /// The labels that protect its references from garbage collection.
    pub fn labels(&self) -> HashMap<String, String> {
        match self {
            Self::Index(index) => numbered("m", index.manifests()).collect(),
            Self::Manifest(manifest) => {
                let config = (format!("{REFERS_TO_CONTENT}.config"), manifest.config().digest().to_string());
                numbered("l", manifest.layers()).chain([config]).collect()
            }
        }
    }
}

fn numbered<'a>(kind: &'a str, children: &'a [Descriptor]) -> impl Iterator<Item = (String, String)> + 'a {
    children.iter().enumerate().map(move |(number, child)| {
        (format!("{REFERS_TO_CONTENT}.{kind}.{number}"), child.digest().to_string())
    })
}

/// The label of an image's configuration that keeps its unpacked layers.
pub fn snapshot_label(snapshotter: &str, chain_id: &str) -> (String, String) {
    (format!("{REFERS_TO_SNAPSHOT}.{snapshotter}"), chain_id.to_owned())
}

/// Whether a descriptor of this type names an index.
pub fn is_index(media_type: &MediaType) -> bool {
    matches!(media_type, MediaType::ImageIndex) || media_type.to_string() == DOCKER_INDEX
}

/// The chain ids of an image's layers, lowest first: each names a layer on top of all those below it
/// (OCI image specification, "Layer ChainID").
pub fn chain_ids(config: &ImageConfiguration) -> Vec<String> {
    let mut chain: Vec<String> = Vec::new();
    for diff_id in config.rootfs().diff_ids() {
        let id = match chain.last() {
            None => diff_id.clone(),
            Some(below) => digest(format!("{below} {diff_id}").as_bytes()),
        };
        chain.push(id);
    }
    chain
}

/// `sha256:` and the hash.
pub fn digest(bytes: &[u8]) -> String {
    format_digest("sha256", aws_lc_rs::digest::digest(&SHA256, bytes).as_ref())
}

/// The digest of everything that the SHA-256 context `hash` was given.
pub fn digest_of(hash: Context) -> String {
    format_digest("sha256", hash.finish().as_ref())
}

/// The digest of `bytes` by the algorithm of the digest `other`. The default is SHA-256.
pub fn digest_like(other: &str, bytes: &[u8]) -> String {
    let mut content = Digesting::like(other, ());
    content.update(bytes);
    content.finish()
}

/// A reader that computes the digest of what passes through it.
pub struct Digesting<R> {
    inner: R,
    algorithm: &'static str,
    hash: Context,
}

impl<R> Digesting<R> {
    /// Uses the algorithm of the digest `other`. The default is SHA-256.
    pub fn like(other: &str, inner: R) -> Self {
        match other.split_once(':') {
            Some(("sha384", _)) => Self { inner, algorithm: "sha384", hash: Context::new(&SHA384) },
            Some(("sha512", _)) => Self { inner, algorithm: "sha512", hash: Context::new(&SHA512) },
            _ => Self { inner, algorithm: "sha256", hash: Context::new(&SHA256) },
        }
    }

    /// Adds bytes that have not passed through it.
    pub fn update(&mut self, bytes: &[u8]) {
        self.hash.update(bytes);
    }

    pub fn finish(self) -> String {
        format_digest(self.algorithm, self.hash.finish().as_ref())
    }
}

impl<R> std::fmt::Debug for Digesting<R> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.algorithm)
    }
}

impl<R: Read> Read for Digesting<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hash.update(&buffer[..count]);
        Ok(count)
    }
}

fn format_digest(algorithm: &str, hash: &[u8]) -> String {
    format!("{algorithm}:{}", hex::encode(hash))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn descriptor(byte: &str) -> serde_json::Value {
        json!({
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "digest": format!("sha256:{}", byte.repeat(32)), "size": 1,
        })
    }

    #[test]
    fn a_chain_id_hashes_the_one_below_and_the_layer() {
        let config: ImageConfiguration = serde_json::from_value(json!({
            "architecture": "amd64", "os": "linux",
            "rootfs": {"type": "layers", "diff_ids": ["sha256:aa", "sha256:bb", "sha256:cc"]},
        }))
        .unwrap();
        let chain = chain_ids(&config);
        assert_eq!(chain[0], "sha256:aa");
        assert_eq!(chain[1], digest(b"sha256:aa sha256:bb"));
        assert_eq!(chain[2], digest(format!("{} sha256:cc", chain[1]).as_bytes()));
    }

    #[test]
    fn labels_protect_all_referenced_blobs() {
        let manifest = json!({
            "schemaVersion": 2, "config": descriptor("aa"),
            "layers": [descriptor("bb"), descriptor("cc")],
        });
        let labels = Document::parse(manifest.to_string().as_bytes()).unwrap().labels();
        let mut labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key} {}", &value[..9])).collect();
        labels.sort();
        assert_eq!(
            labels,
            [
                "containerd.io/gc.ref.content.config sha256:aa",
                "containerd.io/gc.ref.content.l.0 sha256:bb",
                "containerd.io/gc.ref.content.l.1 sha256:cc",
            ]
        );
    }

    #[test]
    fn a_non_image_document_is_rejected_with_its_kind() {
        assert!(Document::parse(b"<html>").unwrap_err().0.starts_with("invalid manifest"));
        let error = Document::parse(br#"{"mediaType": "application/x-helm"}"#).unwrap_err().0;
        assert_eq!(error, "not a container image (media type application/x-helm)");
    }
}
