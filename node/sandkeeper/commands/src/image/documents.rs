//! Reads the index, manifests and configuration of a cluster image.

use std::collections::HashSet;

use anyhow::{Context as _, anyhow};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::{BlobDownload, Client, Code, v1};
use serde::Deserialize;
use serde_json::Value;

/// The largest manifest, index or configuration that a cluster can use.
pub const MAX_DOCUMENT_BYTES: u64 = 4 * 1024 * 1024;

/// An OCI index or manifest, reduced to the descriptors that it refers to.
#[derive(Deserialize)]
pub struct Document {
    pub manifests: Option<Vec<Descriptor>>,
    pub config: Option<Descriptor>,
    pub layers: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
pub struct Descriptor {
    pub digest: String,
}

impl Document {
    pub fn parse(bytes: &[u8], digest: &str) -> anyhow::Result<Self> {
        serde_json::from_slice(bytes).with_context(|| format!("cannot parse the manifest {digest}"))
    }
}

/// `None` if the cluster lacks the blob. An index may list platforms that were never uploaded.
pub async fn open(client: &Client, namespace: &str, digest: &str) -> Result<Option<BlobDownload>, CliError> {
    let request =
        v1::DownloadBlobRequest { namespace: namespace.to_owned(), digest: digest.to_owned(), offset: 0 };
    match client.download_blob(request).await {
        Err(error) if error.code() == Some(Code::NotFound) => Ok(None),
        download => Ok(Some(download?)),
    }
}

/// The configuration of the first platform of `image` that the cluster has. `namespace` is the caller's.
pub async fn configuration(client: &Client, namespace: &str, image: &v1::Image) -> Result<Value, CliError> {
    let mut pending = vec![image.digest.clone()];
    let mut seen = HashSet::new();
    while let Some(digest) = pending.pop() {
        let is_new = seen.insert(digest.clone());
        if !is_new {
            continue;
        }
        let Some(download) = open(client, namespace, &digest).await? else { continue };
        let document = Document::parse(&download.bytes(MAX_DOCUMENT_BYTES).await?, &digest)?;
        // The last entry is taken next, so the first platform must come last.
        pending.extend(document.manifests.into_iter().flatten().rev().map(|child| child.digest));
        if let Some(config) = document.config
            && let Some(download) = open(client, namespace, &config.digest).await?
        {
            let parsed = serde_json::from_slice(&download.bytes(MAX_DOCUMENT_BYTES).await?);
            return Ok(parsed.with_context(|| format!("cannot parse the configuration of {}", image.name))?);
        }
    }
    Err(anyhow!("cannot read the configuration of {}: its content was deleted meanwhile", image.name).into())
}
