//! Access to the volume store.

use std::sync::{Arc, OnceLock};

use anyhow::{Context, anyhow};
use sandkeeper_proto::v1::Checkpoint;
use sandkeeper_store::{Error, Label, Relay, Store, StoreUrl, Target};
use tokio::sync::Mutex;
use uuid::Uuid;

use crate::error::MountError;
use crate::step::{Fault, Upload};

/// Opens the store when it is first needed, and again when its URL changes.
pub(crate) struct Stores {
    url_override: Option<String>,
    /// If set, the store is never opened directly.
    pub relay: OnceLock<Arc<dyn Relay>>,
    opened: Mutex<Option<(String, Store)>>,
}

impl Stores {
    pub(crate) fn new(url_override: Option<String>) -> Self {
        Self { url_override, relay: OnceLock::new(), opened: Mutex::default() }
    }

    pub(crate) async fn open(&self, planned_url: &str) -> Result<Store, Fault> {
        let url = self.url_override.as_deref().unwrap_or(planned_url);
        if url.is_empty() {
            return Err(
                anyhow!("the cluster has no volume store; start its servers with --volume-store").into()
            );
        }
        let mut opened = self.opened.lock().await;
        if let Some((_, store)) = opened.as_ref().filter(|(opened, _)| opened == url) {
            return Ok(store.clone());
        }
        let parsed: StoreUrl = url.parse().context("cannot use the volume store")?;
        let store = match self.relay.get() {
            Some(relay) => Store::relayed(&parsed, relay.clone()),
            None => Store::open_existing(&parsed).await?,
        };
        *opened = Some((url.to_owned(), store.clone()));
        Ok(store)
    }

    /// Opens the store, and checks that it has the leader's marker. No other agent could fetch a checkpoint from an
    /// unmarked store, and an object missing from one is not damage.
    pub(crate) async fn open_marked(&self, planned_url: &str, cluster_id: &str) -> Result<Store, Fault> {
        let store = self.open(planned_url).await?;
        store.require_marker(parse_id("cluster", cluster_id)?, planned_url).await?;
        Ok(store)
    }
}

pub(crate) fn parse_id(what: &str, id: &str) -> anyhow::Result<Uuid> {
    id.parse().with_context(|| format!("the {what} id is not a UUID"))
}

impl From<Error> for Fault {
    fn from(error: Error) -> Self {
        match error {
            Error::Unavailable { .. } => Self::Unavailable(error.to_string()),
            _ if error.is_damage() => Self::Damaged(error.to_string()),
            _ => Self::Failed(MountError::Machine(error.to_string())),
        }
    }
}

impl Upload {
    /// Where the objects go. A salvaged copy owns its objects itself.
    pub(crate) fn target(&self) -> anyhow::Result<Target> {
        let owner = match self.purpose.offer {
            Some(_) => parse_id("volume", &self.record.volume_id)?,
            None => self.record.copy_id,
        };
        let cluster = parse_id("cluster", &self.purpose.cluster_id)?;
        Ok(Target { cluster, owner, sequence: self.purpose.sequence })
    }

    pub(crate) fn label(&self) -> anyhow::Result<Label> {
        Ok(Label {
            volume: parse_id("volume", &self.record.volume_id)?,
            namespace: self.record.namespace.clone(),
            name: self.record.name.clone(),
            time: self.snapshot.time,
            used_bytes: self.snapshot.used_bytes,
            vm_written: self.record.vm_written,
        })
    }

    pub(crate) fn checkpoint(&self, stored: sandkeeper_store::Checkpoint) -> Checkpoint {
        Checkpoint {
            name: stored.reference.name,
            digest: stored.reference.digest,
            time: self.snapshot.time,
            size_bytes: stored.size,
            used_bytes: self.snapshot.used_bytes,
            uploaded_bytes: stored.uploaded_bytes,
            vm_written: self.record.vm_written,
        }
    }
}
