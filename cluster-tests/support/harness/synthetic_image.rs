//! Images of arbitrary bytes, which can be stored but not run.

use futures::future::try_join_all;
use sandkeeper_client::{Client, ClientError, UploadError, blob_digest, v1};
use serde_json::{Value, json};

/// The blobs of an image.
#[derive(Clone, Debug)]
pub struct SyntheticImage {
    /// The layers, and then the configuration.
    pub parts: Vec<Vec<u8>>,
    /// The OCI manifest.
    pub manifest: Vec<u8>,
}

impl SyntheticImage {
    /// An image with these layers.
    pub fn new(mut layers: Vec<Vec<u8>>) -> Self {
        let descriptor = |kind: &str, blob: &[u8]| {
            let media_type = format!("application/vnd.oci.image.{kind}");
            json!({"mediaType": media_type, "digest": blob_digest(blob), "size": blob.len()})
        };
        let described: Vec<_> = layers.iter().map(|layer| descriptor("layer.v1.tar", layer)).collect();
        let diff_ids: Vec<_> = described.iter().map(|layer| &layer["digest"]).collect();
        let rootfs = json!({"type": "layers", "diff_ids": diff_ids});
        let config =
            json!({"architecture": "amd64", "os": "linux", "rootfs": rootfs}).to_string().into_bytes();
        let manifest =
            json!({"schemaVersion": 2, "config": descriptor("config.v1+json", &config), "layers": described});
        layers.push(config);
        Self { parts: layers, manifest: manifest.to_string().into_bytes() }
    }

    /// The digest of its manifest.
    pub fn digest(&self) -> String {
        blob_digest(&self.manifest)
    }

    /// Uploads all its blobs.
    ///
    /// # Errors
    /// If an upload fails.
    pub async fn upload(&self, client: &Client, namespace: &str) -> Result<(), UploadError> {
        let mut uploads = Vec::new();
        for blob in self.parts.iter().chain([&self.manifest]) {
            let start = v1::UploadBlobStart { namespace: namespace.to_owned(), ..Default::default() };
            uploads.push(client.upload_blob_bytes(start, blob.clone().into()));
        }
        try_join_all(uploads).await.map(drop)
    }
}

/// Downloads and verifies every blob of an image with one manifest. Returns the image's digest.
///
/// # Errors
/// If the image or a blob cannot be read.
pub async fn verify_image(client: &Client, image: v1::ImageRef) -> Result<String, ClientError> {
    let image =
        Box::pin(client.get_image(image, v1::ReadOptions::default())).await?.image.unwrap_or_default();
    let read = |digest: String| {
        let request = v1::DownloadBlobRequest { namespace: image.namespace.clone(), digest, offset: 0 };
        Box::pin(async move { client.download_blob(request).await?.bytes(u64::MAX).await })
    };
    let manifest: Value =
        serde_json::from_slice(&read(image.digest.clone()).await?).expect("a manifest is JSON");
    for part in manifest["layers"].as_array().expect("it has layers").iter().chain([&manifest["config"]]) {
        read(part["digest"].as_str().expect("a descriptor has a digest").to_owned()).await?;
    }
    Ok(image.digest)
}
