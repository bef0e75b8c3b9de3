//! Imports archives in the OCI layout or the format of `docker save`.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;

use containerd_api::types::Descriptor as Target;
use oci_spec::image::{
    Descriptor, DescriptorBuilder, Digest, ImageIndex, ImageManifest, ImageManifestBuilder, MediaType,
    SCHEMA_VERSION,
};
use sandkeeper_async::try_blocking;
use serde::Deserialize;
use tokio::runtime::Handle;

use crate::archive::{self, Blob, Contents, archive_error};
use crate::manifest::platform::Machine;
use crate::manifest::{Document, digest};
use crate::store::{Leased, Store};
use crate::{Image, ImageError, ImageName, Images, Progress, lease_time};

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
pub(crate) struct ArchivedImage<T = Target> {
    pub(crate) target: T,
    pub(crate) names: Vec<String>,
}

/// An archive's list of images.
pub(crate) enum Listing {
    Layout(Box<ImageIndex>),
    /// The images of `docker save`, each with an equivalent OCI manifest.
    Docker(Vec<ArchivedImage<ImageManifest>>),
}

impl Images {
    /// Imports and unpacks the images of an archive (`-`: standard input). They get the archive's names, or `name` if
    /// there is only one. Existing images with these names are replaced.
    ///
    /// # Errors
    /// If the archive is invalid or damaged, or does not name its images. No name is then created.
    pub async fn import(
        &self,
        path: &Path,
        name: Option<&str>,
        progress: &Progress,
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let name = name.map(ImageName::parse).transpose()?;
        let Leased { store, lease } = self.0.store.leased(lease_time(None)).await?;
        let imported = self.import_into(&store, path, name, progress).await;
        // Named images stay. Data of a failed import can go, because the archive has it.
        lease.end().await;
        imported
    }

    async fn import_into(
        &self,
        store: &Store,
        path: &Path,
        name: Option<ImageName>,
        progress: &Progress,
    ) -> Result<Vec<Arc<Image>>, ImageError> {
        let file = path.to_owned();
        let into = store.clone();
        let reporter = progress.clone();
        let runtime = Handle::current();
        let read = try_blocking(move || {
            archive::read(&file, &reporter, &mut |member, data| {
                archive::store_member(member, data, &into, &runtime)
            })
        });
        let contents = read.await.map_err(archive_error)??;
        let found = match parse_listing(path, &contents)? {
            Listing::Layout(index) => read_layout(&index),
            Listing::Docker(images) => store_manifests(images, store).await?,
        };
        let named = assign_names(found, name)?;
        let mut images = Vec::new();
        for (name, target) in &named {
            label_all(store, &target.digest).await?;
            let resolved = self.0.read(name, &target.digest).await?.ok_or_else(|| {
                archive_error(format!("the archive is missing content of {name} for this host's platform"))
            })?;
            self.0.unpack(store, crate::NO_NAMESPACE, name, &resolved, progress).await?;
            images.push(resolved.image(name));
        }
        // The names come last, so that a failed import creates none.
        for (name, target) in &named {
            store.set_name(&name.to_string(), target, HashMap::new()).await?;
        }
        Ok(images)
    }
}

/// Parses the list of images in the archive at `path`.
pub(crate) fn parse_listing(path: &Path, contents: &Contents) -> Result<Listing, ImageError> {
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
pub(crate) fn assign_names<T: Clone>(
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

/// The images of an `index.json`.
fn read_layout(index: &ImageIndex) -> Vec<ArchivedImage> {
    // A multi-platform image may have one entry per platform, all with the same name. Only the best one is imported.
    let machine = Machine::this();
    let mut best = HashMap::new();
    for entry in index.manifests() {
        if let Some(rank) = entry.platform().as_ref().and_then(|platform| machine.rank(platform)) {
            let (best_rank, best_platform) = best.entry(names_of(entry)).or_insert((rank, entry.platform()));
            if rank < *best_rank {
                *best_rank = rank;
                *best_platform = entry.platform();
            }
        }
    }
    let is_wanted = |entry: &&Descriptor| {
        entry.platform().is_none()
            || best.get(&names_of(entry)).is_none_or(|(_, best)| *best == entry.platform())
    };
    let wanted = index.manifests().iter().filter(is_wanted);
    wanted.map(|entry| ArchivedImage { target: target(entry), names: names_of(entry) }).collect()
}

fn target(descriptor: &Descriptor) -> Target {
    Target {
        media_type: descriptor.media_type().to_string(),
        digest: descriptor.digest().to_string(),
        size: descriptor.size().cast_signed(),
        ..Target::default()
    }
}

/// A bare tag is not a name: every image would become `docker.io/library/latest`.
pub(crate) fn names_of(entry: &Descriptor) -> Vec<String> {
    let annotation = |key| entry.annotations().as_ref().and_then(|annotations| annotations.get(key));
    let full = annotation(FULL_NAME);
    let name = full.or_else(|| annotation(REF_NAME).filter(|name| name.contains(['/', ':'])));
    name.into_iter().cloned().collect()
}

async fn store_manifests(
    images: Vec<ArchivedImage<ImageManifest>>,
    store: &Store,
) -> Result<Vec<ArchivedImage>, ImageError> {
    let mut found = Vec::new();
    for ArchivedImage { target: manifest, names } in images {
        let bytes = serde_json::to_vec(&manifest).map_err(archive_error)?;
        let target = store.write_document(&Document::Manifest(manifest), &digest(&bytes), &bytes).await?;
        found.push(ArchivedImage { target, names });
    }
    Ok(found)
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

/// Labels an index or manifest and every document below it. Some may be missing, because an archive often contains one
/// platform of many.
async fn label_all(store: &Store, digest: &str) -> Result<(), ImageError> {
    let mut pending = vec![digest.to_owned()];
    let mut seen = HashSet::new();
    while let Some(digest) = pending.pop() {
        if !seen.insert(digest.clone()) {
            continue;
        }
        let Some(bytes) = store.document(&digest).await? else { continue };
        // A document that is not an image, such as an attestation, protects nothing.
        let Ok(document) = Document::parse(&bytes) else { continue };
        store.label(&digest, document.labels()).await?;
        if let Document::Index(index) = document {
            pending.extend(index.manifests().iter().map(|manifest| manifest.digest().to_string()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(names: &[&str]) -> ArchivedImage {
        ArchivedImage {
            target: Target::default(),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        }
    }

    #[test]
    fn images_are_named_by_the_archive_or_the_user() {
        let called = |found: Vec<ArchivedImage>, name: Option<&str>| {
            let named = assign_names(found, name.map(|name| ImageName::parse(name).unwrap()));
            named.map(|named| named.iter().map(|(name, _)| name.to_string()).collect::<Vec<_>>())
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
            let index = serde_json::json!({"schemaVersion": 2, "manifests": [manifest]});
            read_layout(&serde_json::from_value(index).unwrap()).remove(0).names
        };
        assert_eq!(index(FULL_NAME, "docker.io/library/a:1"), ["docker.io/library/a:1"]);
        assert_eq!(index(REF_NAME, "ghcr.io/a/b"), ["ghcr.io/a/b"]);
        assert_eq!(index(REF_NAME, "latest"), [""; 0]);
    }
}
