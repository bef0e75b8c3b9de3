//! The images that an archive lists, in the OCI layout or the format of `docker save`.

use std::path::Path;

use oci_spec::image::{
    Descriptor, DescriptorBuilder, Digest, ImageIndex, ImageManifest, ImageManifestBuilder, MediaType,
    SCHEMA_VERSION,
};
use serde::Deserialize;

use super::{Blob, Contents, archive_error};
use crate::error::ImageError;
use crate::name::ImageName;

/// An image's full name, as written by containerd, nerdctl and newer Docker versions.
const FULL_NAME: &str = "io.containerd.image.name";
/// An image's name, or only its tag, in an OCI layout.
const REF_NAME: &str = "org.opencontainers.image.ref.name";

/// One image of `manifest.json`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Saved {
    config: String,
    #[serde(default)]
    repo_tags: Option<Vec<String>>,
    layers: Vec<String>,
}

/// An image in the archive, and its names there.
pub struct ArchivedImage<T> {
    pub target: T,
    pub names: Vec<String>,
}

/// An archive's list of images.
pub enum Listing {
    Layout(Box<ImageIndex>),
    /// The images of `docker save`, each with an equivalent OCI manifest.
    Docker(Vec<ArchivedImage<ImageManifest>>),
}

/// Parses the list of images in the archive at `path`.
pub fn parse_listing(path: &Path, contents: &Contents) -> Result<Listing, ImageError> {
    let invalid = |file: &str, error: serde_json::Error| {
        archive_error(format!("cannot parse {file} in the archive: {error}"))
    };
    match (&contents.index, &contents.docker) {
        (Some(index), _) => {
            serde_json::from_slice(index).map(Listing::Layout).map_err(|error| invalid("index.json", error))
        }
        (None, Some(docker)) => {
            let saved: Vec<Saved> =
                serde_json::from_slice(docker).map_err(|error| invalid("manifest.json", error))?;
            let found = |saved: Saved| {
                Ok(ArchivedImage {
                    target: manifest(&saved, contents)?,
                    names: saved.repo_tags.unwrap_or_default(),
                })
            };
            saved.into_iter().map(found).collect::<Result<_, _>>().map(Listing::Docker)
        }
        (None, None) => Err(archive_error(format!(
            "{} is not an image archive: it has neither index.json nor manifest.json",
            path.display()
        ))),
    }
}

/// Gives each image its names.
pub fn assign_names<T: Clone>(
    found: Vec<ArchivedImage<T>>,
    name: Option<ImageName>,
) -> Result<Vec<(ImageName, T)>, ImageError> {
    if found.is_empty() {
        return Err(archive_error("the archive contains no image"));
    }
    if let Some(name) = name {
        let [ArchivedImage { target, .. }] = &found[..] else {
            return Err(archive_error(format!(
                "--name requires an archive with one image, but this one has {}",
                found.len()
            )));
        };
        return Ok(vec![(name, target.clone())]);
    }
    let mut named = Vec::new();
    for ArchivedImage { target, names } in found {
        if names.is_empty() {
            return Err(archive_error("the image in the archive has no name; set one with --name"));
        }
        for name in names {
            named.push((ImageName::parse(&name)?, target.clone()));
        }
    }
    Ok(named)
}

/// A bare tag is not a name: every image would become `docker.io/library/latest`.
pub fn names_of(entry: &Descriptor) -> Vec<String> {
    let annotation = |key| entry.annotations().as_ref().and_then(|annotations| annotations.get(key));
    let full = annotation(FULL_NAME);
    let name = full.or_else(|| annotation(REF_NAME).filter(|name| name.contains(['/', ':'])));
    name.into_iter().cloned().collect()
}

fn manifest(saved: &Saved, contents: &Contents) -> Result<ImageManifest, ImageError> {
    let blob = |path: &str| {
        contents.blob(path).ok_or_else(|| archive_error(format!("the archive is missing {path}")))
    };
    let layers: Result<Vec<_>, _> = saved
        .layers
        .iter()
        .map(|path| {
            let blob = blob(path)?;
            descriptor(blob, blob.layer_type.clone())
        })
        .collect();
    ImageManifestBuilder::default()
        .schema_version(SCHEMA_VERSION)
        .media_type(MediaType::ImageManifest)
        .config(descriptor(blob(&saved.config)?, MediaType::ImageConfig)?)
        .layers(layers?)
        .build()
        .map_err(archive_error)
}

fn descriptor(blob: &Blob, media_type: MediaType) -> Result<Descriptor, ImageError> {
    let digest: Digest = blob.digest.parse().map_err(archive_error)?;
    DescriptorBuilder::default()
        .media_type(media_type)
        .digest(digest)
        .size(blob.size)
        .build()
        .map_err(archive_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(names: &[&str]) -> ArchivedImage<()> {
        ArchivedImage { target: (), names: names.iter().map(|name| (*name).to_owned()).collect() }
    }

    #[test]
    fn images_are_named_by_the_archive_or_the_user() {
        let called = |found: Vec<ArchivedImage<()>>, name: Option<&str>| {
            let named = assign_names(found, name.map(|name| ImageName::parse(name).unwrap()));
            named.map(|named| named.iter().map(|(name, ())| name.to_string()).collect::<Vec<_>>())
        };
        let both = called(vec![found(&["a:1", "b"]), found(&["c"])], None).unwrap();
        assert_eq!(
            both,
            ["docker.io/library/a:1", "docker.io/library/b:latest", "docker.io/library/c:latest"]
        );
        assert_eq!(called(vec![found(&["a:1"])], Some("x/y")).unwrap(), ["docker.io/x/y:latest"]);
        assert!(called(vec![found(&[])], None).unwrap_err().to_string().contains("--name"));
        assert!(called(vec![found(&["a"]), found(&["b"])], Some("c")).is_err());
        assert!(called(vec![], None).is_err());
    }

    #[test]
    fn a_bare_tag_is_not_a_name() {
        let index = |key: &str, name: &str| {
            let manifest = serde_json::json!({
                "mediaType": "application/vnd.oci.image.manifest.v1+json",
                "digest": format!("sha256:{}", "ab".repeat(32)), "size": 1, "annotations": {key: name},
            });
            names_of(&serde_json::from_value(manifest).unwrap())
        };
        assert_eq!(index(FULL_NAME, "docker.io/library/a:1"), ["docker.io/library/a:1"]);
        assert_eq!(index(REF_NAME, "ghcr.io/a/b"), ["ghcr.io/a/b"]);
        assert_eq!(index(REF_NAME, "latest"), [""; 0]);
    }
}
