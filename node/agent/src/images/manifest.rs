//! What an image's JSON documents say: pure.

use std::collections::HashMap;
use std::fmt::Write as _;

use oci_spec::image::{Arch, Descriptor, ImageConfiguration, ImageIndex, ImageManifest, MediaType, Os};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

/// Docker's own names of what became the OCI's types.
const DOCKER_INDEX: &str = "application/vnd.docker.distribution.manifest.list.v2+json";
const DOCKER_MANIFEST: &str = "application/vnd.docker.distribution.manifest.v2+json";

/// What a registry is asked for, in its own words.
pub(super) const ACCEPTED: [&str; 4] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    DOCKER_INDEX,
    DOCKER_MANIFEST,
];

/// Labels by which containerd's collector follows what a blob refers to.
const REFERS_TO_CONTENT: &str = "containerd.io/gc.ref.content";
const REFERS_TO_SNAPSHOT: &str = "containerd.io/gc.ref.snapshot";

/// What an image's name stands for.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "there is one at a time, for a moment")]
pub(super) enum Document {
    /// One image for each platform.
    Index(ImageIndex),
    /// The image of one platform.
    Manifest(ImageManifest),
}

/// What tells a document's kind.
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
    /// For people: what it is instead.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, String> {
        let shape: Shape =
            serde_json::from_slice(bytes).map_err(|error| format!("invalid manifest: {error}"))?;
        let unreadable = |error: serde_json::Error| format!("cannot parse the manifest: {error}");
        match shape {
            Shape { manifests: Some(_), .. } => {
                serde_json::from_slice(bytes).map(Self::Index).map_err(unreadable)
            }
            Shape { layers: Some(_), .. } => {
                serde_json::from_slice(bytes).map(Self::Manifest).map_err(unreadable)
            }
            Shape { media_type, .. } => Err(format!(
                "not a container image (media type {})",
                media_type.as_deref().unwrap_or("(none)")
            )),
        }
    }

    /// The type that a descriptor of it names.
    pub(super) fn media_type(&self) -> MediaType {
        match self {
            Self::Index(index) => index.media_type().clone().unwrap_or(MediaType::ImageIndex),
            Self::Manifest(manifest) => manifest.media_type().clone().unwrap_or(MediaType::ImageManifest),
        }
    }

    /// The labels that keep all that it refers to, for as long as it is kept itself.
    pub(super) fn labels(&self) -> HashMap<String, String> {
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
pub(super) fn snapshot_label(snapshotter: &str, chain_id: &str) -> (String, String) {
    (format!("{REFERS_TO_SNAPSHOT}.{snapshotter}"), chain_id.to_owned())
}

/// The manifest of this machine's platform.
///
/// # Errors
/// For people: which platforms there are instead.
pub(super) fn choose(index: &ImageIndex) -> Result<&Descriptor, String> {
    choose_for(index, &Os::Linux, &Arch::default())
}

fn choose_for<'a>(index: &'a ImageIndex, os: &Os, arch: &Arch) -> Result<&'a Descriptor, String> {
    let fits = |manifest: &&Descriptor| match manifest.platform() {
        Some(platform) => platform.os() == os && platform.architecture() == arch,
        // An index of one image, as archives have it, often says nothing.
        None => index.manifests().len() == 1,
    };
    index.manifests().iter().find(fits).ok_or_else(|| {
        let others = index.manifests().iter().filter_map(|manifest| manifest.platform().as_ref());
        let others = others.filter(|platform| !matches!(platform.os(), Os::Other(_)));
        let others: Vec<_> =
            others.map(|platform| format!("{}/{}", platform.os(), platform.architecture())).collect();
        if others.is_empty() {
            format!("no manifest for platform {os}/{arch}")
        } else {
            format!("no manifest for platform {os}/{arch} (available: {})", others.join(", "))
        }
    })
}

/// The chain ids of an image's layers, lowest first: each names a layer on top of all those below it
/// (OCI image specification, "Layer ChainID").
pub(super) fn chain_ids(config: &ImageConfiguration) -> Vec<String> {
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
pub(super) fn digest(bytes: &[u8]) -> String {
    digest_of(Sha256::new_with_prefix(bytes))
}

/// The same of bytes that came one after the other.
pub(super) fn digest_of(hash: Sha256) -> String {
    hash.finalize().iter().fold("sha256:".to_owned(), |mut text, byte| {
        // A string takes everything.
        let _ = write!(text, "{byte:02x}");
        text
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn descriptor(byte: &str, platform: Option<(&str, &str)>) -> serde_json::Value {
        let mut value = json!({
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "digest": format!("sha256:{}", byte.repeat(32)), "size": 1,
        });
        if let Some((os, architecture)) = platform {
            value["platform"] = json!({"os": os, "architecture": architecture});
        }
        value
    }

    fn index(manifests: &[serde_json::Value]) -> ImageIndex {
        let text = json!({"schemaVersion": 2, "manifests": manifests}).to_string();
        match Document::parse(text.as_bytes()).unwrap() {
            Document::Index(index) => index,
            Document::Manifest(_) => panic!("it has manifests"),
        }
    }

    #[test]
    fn the_platform_of_this_machine_is_chosen() {
        let many = index(&[
            descriptor("aa", Some(("windows", "amd64"))),
            descriptor("bb", Some(("linux", "arm64"))),
            descriptor("cc", Some(("linux", "amd64"))),
            descriptor("dd", Some(("unknown", "unknown"))),
        ]);
        let chosen = choose_for(&many, &Os::Linux, &Arch::Amd64).unwrap();
        assert!(chosen.digest().to_string().starts_with("sha256:cc"));
        let missing = choose_for(&many, &Os::Linux, &Arch::RISCV64).unwrap_err();
        assert_eq!(
            missing,
            "no manifest for platform linux/riscv64 (available: windows/amd64, linux/arm64, linux/amd64)"
        );
        assert!(choose(&index(&[descriptor("aa", None)])).is_ok());
        assert!(choose(&index(&[descriptor("aa", None), descriptor("bb", None)])).is_err());
    }

    /// The first two are of the specification's own example of how they hang together.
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
    fn labels_lead_to_all_that_is_referred_to() {
        let manifest = json!({
            "schemaVersion": 2, "config": descriptor("aa", None),
            "layers": [descriptor("bb", None), descriptor("cc", None)],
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
    fn what_is_no_image_says_what_it_is() {
        assert!(Document::parse(b"<html>").unwrap_err().starts_with("invalid manifest"));
        let error = Document::parse(br#"{"mediaType": "application/x-helm"}"#).unwrap_err();
        assert_eq!(error, "not a container image (media type application/x-helm)");
    }
}
