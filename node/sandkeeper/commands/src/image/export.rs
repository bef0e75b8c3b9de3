//! `sandkeeper image export`: writes an OCI layout that also has the `manifest.json` of `docker save`.

use std::cell::Cell;
use std::collections::HashSet;
use std::io;
use std::path::Path;

use anyhow::anyhow;
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{ByteCount, with_bar};
use sandkeeper_client::{BlobDownload, Client, v1};
use sandkeeper_image_format::name::ImageName;
use serde_json::{Value, json};
use tokio::fs::File;
use tokio::io::AsyncWriteExt as _;

use super::documents::{self, Descriptor, Document, MAX_DOCUMENT_BYTES};
use crate::support::destination::Destination;

/// The block size of tar.
const BLOCK_BYTES: usize = 512;

/// Exports an image. Nothing arrives at `path` before all blobs are verified.
pub async fn run(target: v1::ImageRef, path: &Path, context: &Context) -> Result<(), CliError> {
    let destination = Destination::new(path, "the image")?;
    let is_stream = destination.is_stream();
    let namespace = target.namespace.clone();
    let found = context.client.get_image(target, context.read()).await?;
    let image = found.image.clone().unwrap_or_default();
    // Handle signals, so that an interrupted download removes its partial file.
    let mut interrupt = Interrupt::listen()?;
    let part = destination.temporary_file()?;
    let written = Cell::new(0);
    let archive = Archive {
        client: &context.client,
        namespace,
        file: part.reopen()?.into(),
        written: &written,
        blobs: HashSet::new(),
    };
    let bytes = || ByteCount { done: written.get().min(image.size_bytes), total: image.size_bytes };
    interrupt.unless(with_bar("downloading layers", bytes, Box::pin(archive.write(&image)))).await?;
    interrupt.unless(blocking_or_fail(move || destination.deliver(part, "the image"))).await?;
    if is_stream {
        return Ok(());
    }
    context.output.response(&found, |_| {
        format!("Exported {} to {} ({}).", image.name, path.display(), human::bytes(written.get()))
    })
}

fn blob_path(digest: &str) -> String {
    format!("blobs/{}", digest.replacen(':', "/", 1))
}

/// A tar file that is being written.
struct Archive<'a> {
    client: &'a Client,
    namespace: String,
    file: File,
    written: &'a Cell<u64>,
    /// The digests of the blobs in it.
    blobs: HashSet<String>,
}

impl Archive<'_> {
    async fn write(mut self, image: &v1::Image) -> Result<(), CliError> {
        let mut pending = vec![image.digest.clone()];
        let mut root_size = None;
        let mut complete = Vec::new();
        while let Some(digest) = pending.pop() {
            let Some(download) = self.open(&digest).await? else { continue };
            let bytes = download.bytes(MAX_DOCUMENT_BYTES).await?;
            root_size.get_or_insert(bytes.len());
            self.add(&blob_path(&digest), &bytes).await?;
            let document = Document::parse(&bytes, &digest)?;
            pending.extend(document.manifests.into_iter().flatten().map(|child| child.digest));
            if let Some(config) = document.config {
                complete.extend(self.add_platform(config, document.layers.unwrap_or_default()).await?);
            }
        }
        if complete.is_empty() {
            return Err(anyhow!("cannot export {}: its content was deleted meanwhile", image.name).into());
        }
        let mut entry = json!({"mediaType": image.media_type, "digest": image.digest, "size": root_size});
        if let Some(name) = ImageName::parse(&image.name).ok().filter(|name| name.digest().is_none()) {
            let tag = image.name.rsplit(':').next();
            entry["annotations"] = json!({"io.containerd.image.name": name.to_string(), "org.opencontainers.image.ref.name": tag});
            complete[0]["RepoTags"] = json!([image.name]);
        }
        // This format cannot describe several platforms.
        if complete.len() == 1 {
            self.add("manifest.json", json!(complete).to_string().as_bytes()).await?;
        }
        self.add("index.json", json!({"schemaVersion": 2, "manifests": [entry]}).to_string().as_bytes())
            .await?;
        self.add("oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#).await?;
        // Two empty blocks end a tar file.
        self.append(&[0; 2 * BLOCK_BYTES]).await?;
        self.file.flush().await.map_err(unwritable)?;
        self.file.sync_all().await.map_err(unwritable)
    }

    /// Adds the blobs of a manifest. Returns its entry for `manifest.json`, unless the cluster lacks one of them.
    async fn add_platform(
        &mut self,
        config: Descriptor,
        layers: Vec<Descriptor>,
    ) -> Result<Option<Value>, CliError> {
        for Descriptor { digest } in layers.iter().chain([&config]) {
            if let Some(mut download) = self.open(digest).await? {
                self.begin(&blob_path(digest), download.size()).await?;
                while let Some(chunk) = download.next().await? {
                    self.append(&chunk).await?;
                }
                self.pad().await?;
            } else if !self.blobs.contains(digest) {
                return Ok(None);
            }
        }
        let layers: Vec<_> = layers.iter().map(|layer| blob_path(&layer.digest)).collect();
        Ok(Some(json!({"Config": blob_path(&config.digest), "Layers": layers})))
    }

    /// Starts a download, and records the blob as added. `None` if the archive has the blob, or the cluster does not.
    async fn open(&mut self, digest: &str) -> Result<Option<BlobDownload>, CliError> {
        if self.blobs.contains(digest) {
            return Ok(None);
        }
        let download = documents::open(self.client, &self.namespace, digest).await?;
        if download.is_some() {
            self.blobs.insert(digest.to_owned());
        }
        Ok(download)
    }

    async fn add(&mut self, path: &str, content: &[u8]) -> Result<(), CliError> {
        self.begin(path, content.len() as u64).await?;
        self.append(content).await?;
        self.pad().await
    }

    async fn begin(&mut self, path: &str, size: u64) -> Result<(), CliError> {
        let mut header = tar::Header::new_gnu();
        header.set_path(path)?;
        header.set_entry_type(tar::EntryType::Regular);
        header.set_size(size);
        header.set_mode(0o644);
        header.set_uid(0);
        header.set_gid(0);
        header.set_cksum();
        self.append(header.as_bytes()).await
    }

    async fn pad(&mut self) -> Result<(), CliError> {
        let missing = self.written.get().next_multiple_of(BLOCK_BYTES as u64) - self.written.get();
        self.append(&[0; BLOCK_BYTES][..missing as usize]).await
    }

    async fn append(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.written.set(self.written.get() + bytes.len() as u64);
        self.file.write_all(bytes).await.map_err(unwritable)
    }
}

fn unwritable(error: io::Error) -> CliError {
    anyhow::Error::new(error).context("cannot write the archive").into()
}
