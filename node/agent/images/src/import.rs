//! Imports archives in the OCI layout or the format of `docker save`.

use std::collections::{HashMap, HashSet};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use containerd_api::types::Descriptor as Target;
use oci_spec::image::{Descriptor, ImageIndex, ImageManifest};
use sandkeeper_async::try_blocking;
use sandkeeper_image_format::archive::listing::{
    ArchivedImage, Listing, assign_names, names_of, parse_listing,
};
use sandkeeper_image_format::archive::{self, Member, MemberError, archive_error, for_each_chunk};
use sandkeeper_image_format::manifest::platform::Machine;
use sandkeeper_image_format::manifest::{Document, digest};
use tokio::runtime::Handle;

use crate::store::{Committed, Expected, Leased, Opened, Store};
use crate::{Image, ImageError, ImageName, Images, Progress, lease_time};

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
            archive::read(&file, &reporter, &mut |member, data| store_member(member, data, &into, &runtime))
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

/// Writes one file of the archive into the store. Blocks; `runtime` drives the writes.
fn store_member(
    member: &Member<'_>,
    data: &mut dyn Read,
    store: &Store,
    runtime: &Handle,
) -> Result<String, MemberError> {
    let Member { name, size, .. } = *member;
    let expected = Expected { digest: member.digest.clone().unwrap_or_default(), size };
    let reference = format!("sandkeeper-import-{}", uuid::Uuid::new_v4());
    let opened = runtime.block_on(store.writer(&reference, expected))?;
    let mut writer = match (opened, member.digest.clone()) {
        (Opened::Writer(writer), _) => writer,
        (Opened::Exists, Some(digest)) => return Ok(digest),
        _ => return Err(archive_error(format!("the store did not accept {name}")).into()),
    };
    // A blob that another namespace has appears complete. It is rewritten, which verifies the archive's copy.
    writer.restart();
    for_each_chunk(data, |chunk| runtime.block_on(writer.write(chunk)))?;
    match runtime.block_on(writer.commit())? {
        Committed::As(digest) => Ok(digest),
        Committed::Mismatch(why) => Err(archive_error(format!(
            "the archive is damaged: {name} does not match its digest or size ({why})"
        ))
        .into()),
    }
}

/// The images of an `index.json`.
fn read_layout(index: &ImageIndex) -> Vec<ArchivedImage<Target>> {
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

async fn store_manifests(
    images: Vec<ArchivedImage<ImageManifest>>,
    store: &Store,
) -> Result<Vec<ArchivedImage<Target>>, ImageError> {
    let mut found = Vec::new();
    for ArchivedImage { target: manifest, names } in images {
        let bytes = serde_json::to_vec(&manifest).map_err(archive_error)?;
        let target = store.write_document(&Document::Manifest(manifest), &digest(&bytes), &bytes).await?;
        found.push(ArchivedImage { target, names });
    }
    Ok(found)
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
