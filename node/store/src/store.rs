//! Opens a store, and reads and writes manifests. The transfers and garbage collection extend [`Store`] in their own
//! modules.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

use crate::backend::buffers::{BLOB_PART_BYTES, Pool};
use crate::backend::{Backend, Route, connect, directory, probe_name};
use crate::checkpoint::{Checkpoint, CheckpointRef};
use crate::error::{Error, blocking_or_shutdown};
use crate::formats::envelope;
use crate::formats::manifest::Manifest;
use crate::formats::names::{ObjectName, volumes_prefix};
use crate::relay::{Checked, Relay, Scope};
use crate::store_url::StoreUrl;

/// A client of a volume store. Clones share their connections, and 8 buffers for pack data. A buffer takes about
/// 4 MiB, or 8 MiB with the largest images.
///
/// An operation on a store that refuses connections or drops packets fails within 10 seconds. A request to a store
/// that hangs fails after 20 seconds plus 16 seconds for each MiB that it carries.
#[derive(Clone)]
pub struct Store {
    pub(crate) backend: Backend,
    pub(crate) blob_buffers: Pool,
}

/// A verified manifest, and its stored bytes.
pub(crate) struct StoredManifest {
    pub manifest: Manifest,
    pub encoded: Bytes,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Store({})", self.url())
    }
}

impl Store {
    /// Opens a store with the credentials in the environment of this process. Creates a directory store that does
    /// not exist. Does not contact a remote store; see [`Self::check`].
    pub async fn open(url: &StoreUrl) -> Result<Self, Error> {
        Self::open_with(url, process_environment()).await
    }

    /// Like [`Self::open`], but with the given environment variables.
    pub async fn open_with(url: &StoreUrl, environment: Vec<(String, String)>) -> Result<Self, Error> {
        let store = Self::connect(url, environment).await?;
        store.backend.in_directory("create the directory", 0, directory::create).await?;
        Ok(store)
    }

    /// Like [`Self::open`], but never creates a directory store. Operations fail with [`Error::Unavailable`] while
    /// the directory is not a store, for example because it is not mounted.
    pub async fn open_existing(url: &StoreUrl) -> Result<Self, Error> {
        Self::connect(url, process_environment()).await
    }

    async fn connect(url: &StoreUrl, environment: Vec<(String, String)>) -> Result<Self, Error> {
        let url = Arc::new(url.clone());
        blocking_or_shutdown(move || match connect::client(&url.location, &environment) {
            Ok(client) => Ok(Self::new(url, Route::Direct(client))),
            Err(error) => Err(Error::Invalid(format!("cannot open the volume store {url}: {error}"))),
        })
        .await
    }

    fn new(url: Arc<StoreUrl>, route: Route) -> Self {
        Self {
            backend: Backend::new(url, route),
            blob_buffers: Pool::unlimited(BLOB_PART_BYTES + blake3::OUT_LEN),
        }
    }

    /// A client that reaches the cluster's store through `relay`, and looks for no credentials. It can upload, download
    /// and verify checkpoints; see [`Self::scoped`].
    pub fn relayed(url: &StoreUrl, relay: Arc<dyn Relay>) -> Self {
        let scope = Scope { store_url: url.to_string(), checkpoint: None };
        Self::new(Arc::new(url.clone()), Route::Relayed(relay, Arc::new(scope)))
    }

    /// Names the checkpoint that a relayed client reads, or that is the parent of its upload. Other clients ignore it.
    pub fn scoped(mut self, checkpoint: Option<&CheckpointRef>) -> Self {
        if let Route::Relayed(_, scope) = &mut self.backend.route {
            Arc::make_mut(scope).checkpoint = checkpoint.cloned();
        }
        self
    }

    /// Has a control node check the cluster's marker and the [scope](Self::scoped). `None` if this client is not relayed.
    pub async fn check_remotely(&self) -> Result<Option<Checked>, Error> {
        match &self.backend.route {
            Route::Direct(_) => Ok(None),
            Route::Relayed(relay, scope) => relay.check(scope).await.map(Some),
        }
    }

    /// Whether a volume, copy, repair or blob with this id has objects.
    pub async fn has_owner(&self, cluster: Uuid, owner: Uuid) -> Result<bool, Error> {
        let mut found = false;
        self.backend.list(&format!("{}/{owner}", volumes_prefix(cluster)), |_, _| found = true).await?;
        Ok(found)
    }

    /// The URL that the store was opened with.
    pub fn url(&self) -> &StoreUrl {
        &self.backend.url
    }

    /// Checks the store with a small object, and with each kind of request that volumes and images need.
    pub async fn check(&self) -> Result<(), Error> {
        let name = probe_name();
        self.backend.put(&name, name.clone().into_bytes()).await?;
        let checked = self.check_object(&name).await;
        self.backend.delete(vec![name]).await?;
        checked?;
        self.backend.has_conditions().await.map(drop)
    }

    /// Checks the upload in parts, which only large backups need.
    pub async fn check_multipart(&self) -> Result<(), Error> {
        let name = probe_name();
        self.backend.put_in_parts(&name, name.clone().into()).await?;
        self.backend.delete(vec![name]).await
    }

    /// Reads and lists an object that contains its own name.
    async fn check_object(&self, name: &str) -> Result<(), Error> {
        let size = name.len() as u64;
        let is_sound = self.backend.size(name).await? == Some(size)
            && self.backend.get(name, name.len()).await? == name
            && self.backend.get_range(name, 1..size).await?.bytes[..] == name.as_bytes()[1..];
        if !is_sound {
            return Err(Error::damaged(name, "it differs from what was written"));
        }
        let mut is_listed = false;
        let directory = name.split('/').next().unwrap_or(name);
        self.backend.list(directory, |found, _| is_listed |= found == name).await?;
        if is_listed {
            Ok(())
        } else {
            Err(self.backend.unavailable(format!("a listing lacks the new object {name}")))
        }
    }

    /// Whether the checkpoint's manifest exists. Takes one request, and verifies nothing.
    pub async fn contains(&self, checkpoint: &CheckpointRef) -> Result<bool, Error> {
        locate(checkpoint)?;
        self.backend.exists(&checkpoint.name).await
    }

    /// Reads and verifies the checkpoint's manifest, but none of its blocks.
    pub async fn describe(&self, checkpoint: &CheckpointRef) -> Result<Checkpoint, Error> {
        Ok(summary(checkpoint.clone(), &self.read_manifest(checkpoint).await?, 0))
    }

    pub(crate) async fn read_manifest(&self, checkpoint: &CheckpointRef) -> Result<Manifest, Error> {
        Ok(self.read_encoded_manifest(checkpoint).await?.manifest)
    }

    pub(crate) async fn read_encoded_manifest(
        &self,
        checkpoint: &CheckpointRef,
    ) -> Result<StoredManifest, Error> {
        locate(checkpoint)?;
        let bytes = self.backend.get(&checkpoint.name, envelope::MAX_BYTES).await?;
        let CheckpointRef { name, digest } = checkpoint.clone();
        blocking_or_shutdown(move || {
            if !blake3::hash(&bytes).to_hex().eq_ignore_ascii_case(&digest) {
                return Err(Error::damaged(&name, "its digest differs from the recorded one"));
            }
            let manifest = Manifest::decode(&bytes).map_err(|reason| Error::damaged(&name, reason))?;
            Ok(StoredManifest { manifest, encoded: bytes })
        })
        .await
    }

    /// Completes a checkpoint whose new packs, of `pack_bytes` in total, are stored.
    pub(crate) async fn write_manifest(
        &self,
        name: String,
        mut manifest: Manifest,
        pack_bytes: u64,
    ) -> Result<Checkpoint, Error> {
        let (bytes, checkpoint) = blocking_or_shutdown(move || {
            manifest.drop_unused_packs();
            let bytes = manifest.encode()?;
            let reference = CheckpointRef { name, digest: blake3::hash(&bytes).to_hex().to_string() };
            let checkpoint = summary(reference, &manifest, pack_bytes + bytes.len() as u64);
            Ok((bytes, checkpoint))
        })
        .await?;
        self.backend.put(&checkpoint.reference.name, bytes).await?;
        Ok(checkpoint)
    }
}

/// The cluster that wrote a checkpoint, and the id of its manifest.
pub(crate) fn locate(checkpoint: &CheckpointRef) -> Result<ObjectName, Error> {
    ObjectName::parse(&checkpoint.name)
        .filter(|name| name.id.pack.is_none())
        .ok_or_else(|| Error::Invalid(format!("{:?} is not the name of a checkpoint", checkpoint.name)))
}

pub(crate) fn summary(reference: CheckpointRef, manifest: &Manifest, uploaded_bytes: u64) -> Checkpoint {
    Checkpoint { reference, size: manifest.geometry.size, data_bytes: manifest.data_bytes(), uploaded_bytes }
}

pub(crate) fn process_environment() -> Vec<(String, String)> {
    let variables = std::env::vars_os();
    variables
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect()
}
