//! The names of images.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use containerd_api::services::images::v1::Image as Record;
use containerd_api::types::Descriptor;
use sandkeeper_agent_base::files::Durability;
use sandkeeper_agent_shim::{read_record, write_record};
use sandkeeper_image_format::manifest::{self, Document};
use sandkeeper_system::unix_time;
use serde::{Deserialize, Serialize};

use super::{NAMES, Store, if_exists};
use crate::store::types::evictable_labels;

/// The file of a name.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Named {
    version: u32,
    pub(super) name: String,
    media_type: String,
    digest: String,
    size: i64,
    /// It was pulled for a sandbox, and may be evicted.
    evictable: bool,
    /// When it was written, in Unix nanoseconds.
    updated: u64,
    /// The keys of all blobs that it references.
    pub(super) blobs: BTreeSet<String>,
    /// The chain id of each platform's top layer.
    pub(super) layers: BTreeSet<String>,
}

impl From<Named> for Record {
    fn from(Named { name, media_type, digest, size, evictable, updated, .. }: Named) -> Self {
        Self {
            name,
            target: Some(Descriptor { media_type, digest, size, ..Descriptor::default() }),
            labels: if evictable { evictable_labels() } else { HashMap::new() },
            updated_at: Some((SystemTime::UNIX_EPOCH + Duration::from_nanos(updated)).into()),
            ..Self::default()
        }
    }
}

impl Store {
    fn name_path(&self, name: &str) -> std::path::PathBuf {
        self.path(NAMES, &manifest::digest(name.as_bytes()))
    }

    pub(super) fn all_names(&self) -> io::Result<Vec<Named>> {
        // A file with an extension is being written.
        let paths = self.list(NAMES)?.into_iter().filter(|path| path.extension().is_none());
        paths.filter_map(|path| read_record(&path).transpose()).collect()
    }

    /// When a name was last added, changed or removed.
    pub(crate) fn names_changed(&self) -> io::Result<Option<SystemTime>> {
        if_exists(fs::metadata(self.dir.join(NAMES)).and_then(|names| names.modified()))
    }

    pub(crate) fn target(&self, name: &str) -> io::Result<Option<Descriptor>> {
        Ok(read_record::<Named>(&self.name_path(name))?.and_then(|named| Record::from(named).target))
    }

    pub(crate) fn records(&self, digest: Option<&str>) -> io::Result<Vec<Record>> {
        let is_wanted = |named: &Named| digest.is_none_or(|digest| named.digest == digest);
        Ok(self.all_names()?.into_iter().filter(is_wanted).map(Record::from).collect())
    }

    pub(crate) fn set_name(&self, name: String, target: Descriptor, evictable: bool) -> io::Result<()> {
        let _lock = self.lock()?;
        let path = self.name_path(&name);
        // An image that an operator installed stays unevictable, even if a sandbox pulls it too.
        let evictable = evictable && read_record::<Named>(&path)?.is_none_or(|before| before.evictable);
        let Descriptor { media_type, digest, size, .. } = target;
        let (blobs, layers) = self.references(&digest)?;
        let updated = unix_time::now().as_nanos() as u64;
        let named = Named { version: 1, name, media_type, digest, size, evictable, updated, blobs, layers };
        write_record(&path, &named, Durability::Durable).map_err(|fault| fault.source)
    }

    pub(crate) fn remove_name(&self, name: &str) -> io::Result<bool> {
        let path = self.name_path(name);
        // A damaged name can be removed too.
        let record = read_record::<Named>(&path).ok().flatten();
        let existed = if_exists(fs::remove_file(path))?.is_some();
        if let Some(record) = record {
            self.backdate(&record)?;
        }
        self.collect()?;
        Ok(existed)
    }

    /// The blobs and the top layers of an index or a manifest. Platforms that were not downloaded are skipped.
    fn references(&self, digest: &str) -> io::Result<(BTreeSet<String>, BTreeSet<String>)> {
        let mut blobs = BTreeSet::new();
        let mut layers = BTreeSet::new();
        let mut pending = vec![digest.to_owned()];
        while let Some(digest) = pending.pop() {
            if blobs.contains(&digest) {
                continue;
            }
            let Some(bytes) = self.document(&digest)? else { continue };
            blobs.insert(digest);
            match Document::parse(&bytes) {
                Ok(Document::Index(index)) => {
                    pending.extend(index.manifests().iter().map(|entry| entry.digest().to_string()));
                }
                Ok(Document::Manifest(image)) => {
                    let config = self.document(image.config().digest().as_ref())?;
                    let config = config.and_then(|bytes| serde_json::from_slice(&bytes).ok());
                    layers.extend(config.and_then(|config| manifest::chain_ids(&config).pop()));
                    blobs.extend(
                        image.layers().iter().chain([image.config()]).map(|blob| blob.digest().to_string()),
                    );
                }
                Err(_) => {}
            }
        }
        let keys = |digests: BTreeSet<String>| digests.iter().map(|digest| self.scope.key(digest)).collect();
        Ok((keys(blobs), keys(layers)))
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_base::userns::IdMap;
    use sandkeeper_volumes::Reserve;

    use super::*;
    use crate::store::local::{BLOBS, LAYERS};

    #[test]
    fn removing_an_image_frees_it_although_its_lease_never_ended() {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::new(&dir.path().join("images"), IdMap::Identity, Reserve::default());
        store.create().unwrap();
        // The second blob and layer belong to an interrupted pull.
        for key in ["sha256:a", "sha256:b"] {
            fs::write(store.path(BLOBS, key), "").unwrap();
            fs::create_dir(store.path(LAYERS, key)).unwrap();
        }
        let record = serde_json::json!({
            "version": 1, "name": "app", "media_type": "", "digest": "sha256:a", "size": 0, "evictable": true,
            "updated": 0, "blobs": ["sha256:a"], "layers": ["sha256:a"],
        });
        fs::write(store.name_path("app"), record.to_string()).unwrap();
        assert!(store.remove_name("app").unwrap());
        for kind in [BLOBS, LAYERS] {
            assert_eq!(store.list(kind).unwrap(), [store.path(kind, "sha256:b")]);
        }
    }
}
