//! A thin wrapper of containerd's image names, blobs and unpacked layers.

mod layers;
mod writer;

use std::collections::HashMap;
use std::path::PathBuf;

use containerd_api::Client;
use containerd_api::services::containers::v1::{Container, ListContainersRequest};
use containerd_api::services::content::v1::{
    AbortRequest, Info as BlobInfo, InfoRequest, ReadContentRequest, StatusRequest, UpdateRequest,
};
use containerd_api::services::images::v1::{
    CreateImageRequest, DeleteImageRequest, GetImageRequest, Image as Record, ListImagesRequest,
    UpdateImageRequest,
};
use containerd_api::services::introspection::v1::PluginsRequest;
use containerd_api::services::leases::v1::{AddResourceRequest, CreateRequest, DeleteRequest, Resource};
use containerd_api::types::Descriptor;
use jiff::{SignedDuration, Timestamp};
use prost_types::FieldMask;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_image_format::error::ContainerdFault;
use sandkeeper_image_format::manifest::MAX_DOCUMENT_BYTES;
use tonic::{Code, Status};
use uuid::Uuid;

pub use self::layers::{UNPACK, prepare_snapshot, writable_layer};
pub(crate) use self::writer::Writer;
use super::types::Leased;
use crate::scope::Scope;

/// Streams all containers. With a few hundred specs, a single response would exceed the message size limit.
pub async fn containers(client: &Client) -> Result<Vec<Container>, Status> {
    let mut parts = client.containers().list_stream(ListContainersRequest::default()).await?.into_inner();
    let mut all = Vec::new();
    while let Some(part) = parts.message().await? {
        all.extend(part.container);
    }
    Ok(all)
}

/// containerd's store, in the namespace of its client.
#[derive(Clone, Debug)]
pub(crate) struct Store {
    pub(crate) client: Client,
    /// The containerd snapshotter for root file systems.
    pub(crate) snapshotter: String,
    /// The map under which layers are unpacked.
    pub(crate) ids: IdMap,
    pub(crate) scope: Scope,
    /// The ID of the lease that `client` uses.
    pub(crate) lease: Option<String>,
}

/// Maps `NotFound` to `None`.
fn if_exists<T>(result: Result<tonic::Response<T>, Status>) -> Result<Option<T>, Status> {
    match result {
        Ok(response) => Ok(Some(response.into_inner())),
        Err(status) if status.code() == Code::NotFound => Ok(None),
        Err(status) => Err(status),
    }
}

impl Store {
    /// The descriptor that a name points to.
    pub(crate) async fn target(&self, name: &str) -> Result<Option<Descriptor>, ContainerdFault> {
        let request = GetImageRequest { name: name.to_owned() };
        let response = if_exists(self.client.images().get(request).await);
        let response = response.map_err(ContainerdFault::of("look up an image"))?;
        Ok(response.and_then(|response| response.image).and_then(|image| image.target))
    }

    /// All names, or those that point to `digest`.
    pub(crate) async fn records(&self, digest: Option<&str>) -> Result<Vec<Record>, ContainerdFault> {
        let filter = digest.map(|digest| format!("target.digest==\"{digest}\""));
        let request = ListImagesRequest { filters: filter.into_iter().collect() };
        let response = self.client.images().list(request).await;
        Ok(response.map_err(ContainerdFault::of("list images"))?.into_inner().images)
    }

    /// Points the name to `target`, with these labels.
    pub(crate) async fn set_name(
        &self,
        name: &str,
        target: &Descriptor,
        labels: HashMap<String, String>,
    ) -> Result<(), ContainerdFault> {
        let target = Some(target.clone());
        let image = Record { name: name.to_owned(), target, labels, ..Record::default() };
        let create = CreateImageRequest { image: Some(image.clone()), source_date_epoch: None };
        match self.client.images().create(create).await {
            Err(status) if status.code() == Code::AlreadyExists => {}
            result => return result.map(drop).map_err(ContainerdFault::of("create an image record")),
        }
        // An image that an operator installed stays unevictable, even if a sandbox pulls it too.
        let paths = if image.labels.is_empty() { vec!["target", "labels"] } else { vec!["target"] };
        let update = UpdateImageRequest {
            image: Some(image),
            update_mask: Some(FieldMask { paths: paths.into_iter().map(str::to_owned).collect() }),
            source_date_epoch: None,
        };
        self.client
            .images()
            .update(update)
            .await
            .map(drop)
            .map_err(ContainerdFault::of("update an image record"))
    }

    /// Deletes a name, and waits until its unshared content is collected. `false`: it did not exist.
    pub(crate) async fn remove_name(&self, name: &str) -> Result<bool, ContainerdFault> {
        let request = DeleteImageRequest { name: name.to_owned(), sync: true, target: None };
        let response = if_exists(self.client.images().delete(request).await);
        Ok(response.map_err(ContainerdFault::of("remove an image"))?.is_some())
    }

    /// The size of a blob in bytes, if it exists in this scope.
    pub(crate) async fn size(&self, digest: &str) -> Result<Option<u64>, ContainerdFault> {
        let usable = self.info(digest).await?.filter(|info| self.scope.may_use(&info.labels));
        Ok(usable.map(|info| info.size.unsigned_abs()))
    }

    async fn info(&self, digest: &str) -> Result<Option<BlobInfo>, ContainerdFault> {
        let response = if_exists(self.client.content().info(InfoRequest { digest: digest.to_owned() }).await);
        let response = response.map_err(ContainerdFault::of("look up a blob"))?;
        Ok(response.and_then(|response| response.info))
    }

    /// Reads a small blob. `None` if it is missing.
    pub(crate) async fn document(&self, digest: &str) -> Result<Option<Vec<u8>>, ContainerdFault> {
        if self.size(digest).await?.is_none() {
            return Ok(None);
        }
        let failed = || ContainerdFault::of("read a manifest");
        let request =
            ReadContentRequest { digest: digest.to_owned(), offset: 0, size: MAX_DOCUMENT_BYTES as i64 };
        let Some(mut chunks) = if_exists(self.client.content().read(request).await).map_err(failed())? else {
            return Ok(None);
        };
        let mut document = Vec::new();
        loop {
            match chunks.message().await {
                Ok(Some(chunk)) => document.extend_from_slice(&chunk.data),
                Ok(None) => return Ok(Some(document)),
                Err(status) if status.code() == Code::NotFound => return Ok(None),
                Err(status) => return Err(failed()(status)),
            }
        }
    }

    /// Adds labels to a blob.
    pub(crate) async fn label(
        &self,
        digest: &str,
        labels: HashMap<String, String>,
    ) -> Result<(), ContainerdFault> {
        let paths = labels.keys().map(|key| format!("labels.{key}")).collect();
        let request = UpdateRequest {
            info: Some(BlobInfo { digest: digest.to_owned(), labels, ..BlobInfo::default() }),
            update_mask: Some(FieldMask { paths }),
        };
        self.client.content().update(request).await.map(drop).map_err(ContainerdFault::of("label a blob"))
    }

    /// The snapshotter's directory, as containerd sees it.
    pub(crate) async fn directory(&self) -> Result<Option<PathBuf>, ContainerdFault> {
        let filter = format!("type==io.containerd.snapshotter.v1,id=={}", self.snapshotter);
        let response = self.client.introspection().plugins(PluginsRequest { filters: vec![filter] }).await;
        let plugins = response.map_err(ContainerdFault::of("list plugins"))?.into_inner().plugins;
        Ok(plugins.iter().find_map(|plugin| plugin.exports.get("root")).map(PathBuf::from))
    }

    /// The names of the images that containers use.
    pub(crate) async fn in_use(&self) -> Result<Vec<String>, ContainerdFault> {
        let containers = containers(&self.client).await.map_err(ContainerdFault::of("list containers"))?;
        Ok(containers.into_iter().map(|container| container.image).collect())
    }

    /// The bytes written of a partial blob. 0: none, or it is complete by now.
    pub(crate) async fn written(&self, reference: &str) -> Result<i64, ContainerdFault> {
        let request = StatusRequest { r#ref: reference.to_owned() };
        let status = if_exists(self.client.content().status(request).await);
        let status = status.map_err(ContainerdFault::of("get the status of a blob"))?;
        Ok(status.and_then(|status| status.status).map_or(0, |status| status.offset))
    }

    /// Discards a partial blob.
    pub(crate) async fn abort(&self, reference: &str) -> Result<(), ContainerdFault> {
        let request = AbortRequest { r#ref: reference.to_owned() };
        if_exists(self.client.content().abort(request).await)
            .map(drop)
            .map_err(ContainerdFault::of("discard a partial blob"))
    }

    /// A store whose lease protects everything that it creates or finds, named or not. The lease expires after `limit`,
    /// so a crashed agent leaks nothing.
    pub(crate) async fn leased(&self, limit: SignedDuration) -> Result<Leased<Self, Lease>, ContainerdFault> {
        let id = format!("sandkeeper-image-{}", Uuid::new_v4());
        let expires = (Timestamp::now() + limit).strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let labels = HashMap::from([("containerd.io/gc.expire".to_owned(), expires)]);
        let failed = || ContainerdFault::of("create a lease");
        let client =
            self.client.in_lease(&id).map_err(|error| failed()(Status::internal(error.to_string())))?;
        self.client.leases().create(CreateRequest { id: id.clone(), labels }).await.map_err(failed())?;
        let store = Self { client, lease: Some(id.clone()), ..self.clone() };
        Ok(Leased { store, lease: Lease { store: self.clone(), id } })
    }

    /// Whether a layer is unpacked. If it is, the lease protects it and those below it from now on.
    pub(crate) async fn lease_layer(&self, chain_id: &str) -> Result<bool, ContainerdFault> {
        if !self.is_unpacked(chain_id).await? {
            return Ok(false);
        }
        let Some(id) = self.lease.clone() else { return Ok(true) };
        let r#type = format!("snapshots/{}", self.snapshotter);
        let request = AddResourceRequest { id, resource: Some(Resource { id: chain_id.to_owned(), r#type }) };
        let response = if_exists(self.client.leases().add_resource(request).await);
        response.map_err(ContainerdFault::of("add a layer to a lease"))?;
        // It may have been collected before the lease had it.
        self.is_unpacked(chain_id).await
    }
}

/// Protects content from garbage collection. See [`Store::leased`].
#[derive(Debug)]
#[must_use]
pub(crate) struct Lease {
    store: Store,
    id: String,
}

impl Lease {
    /// Deletes the lease. If that fails, it expires later.
    pub(crate) async fn end(self) {
        let request = DeleteRequest { id: self.id.clone(), sync: false };
        if let Err(status) = self.store.client.leases().delete(request).await {
            let fault = ContainerdFault::of("delete a lease")(status);
            tracing::warn!(lease = self.id, %fault, "cannot delete a containerd lease; it will expire by itself");
        }
    }
}
