//! Writes the files of one request in order. Small ones share a task.

use std::collections::BTreeMap;
use std::pin::pin;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use sandkeeper_client::{FileBatch, Reason, v1};
use serde::Serialize;

use super::entry::metadata;
use super::target::{call, file, with_envd_status};
use crate::e2b::envd::access::SandboxAccess;
use crate::e2b::envd::connect::EnvdError;
use crate::e2b::envd::home::from_home;
use crate::error::ApiError;
use crate::transfer::{self, Gathered};

/// A file that was written.
#[derive(Serialize)]
pub(super) struct Written {
    name: String,
    path: String,
    r#type: &'static str,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    metadata: BTreeMap<String, String>,
}

/// The files of a request.
pub(super) struct Writer<'a> {
    access: &'a SandboxAccess,
    attributes: BTreeMap<String, String>,
    batch: FileBatch,
    written: Vec<Written>,
    /// The size of `written` as JSON.
    pub(super) response_bytes: usize,
}

impl<'a> Writer<'a> {
    /// Every file gets these extended attributes.
    pub(super) fn new(access: &'a SandboxAccess, attributes: BTreeMap<String, String>) -> Self {
        Self { access, attributes, batch: FileBatch::default(), written: Vec::new(), response_bytes: 0 }
    }

    /// How many files were added.
    pub(super) fn count(&self) -> usize {
        self.written.len() + self.batch.len()
    }

    /// Writes a file, or keeps it for a later call.
    pub(super) async fn add(
        &mut self,
        path: &str,
        content: impl Stream<Item = Result<Bytes, ApiError>>,
    ) -> Result<(), EnvdError> {
        let mut content = pin!(content.fuse());
        let gathered = transfer::gather(&mut content).await?;
        if self.try_batch(path, &gathered) {
            return Ok(());
        }
        // Earlier files are written first. This one may then fit into the empty batch.
        self.flush().await?;
        if self.try_batch(path, &gathered) {
            return Ok(());
        }
        let (Gathered::Whole(first) | Gathered::Part(first)) = gathered;
        let open = self.options(path);
        let writer = call(self.access, || self.access.client.write_file(open.clone())).await?;
        let file = transfer::upload(writer, first, content).await.map_err(with_envd_status)?;
        self.record(file)
    }

    /// Writes the files that were kept, and returns all.
    pub(super) async fn finish(mut self) -> Result<Vec<Written>, EnvdError> {
        self.flush().await?;
        Ok(self.written)
    }

    /// Adds a file to the batch. Returns false if it is incomplete or does not fit.
    fn try_batch(&mut self, path: &str, gathered: &Gathered) -> bool {
        let Gathered::Whole(whole) = gathered else { return false };
        self.batch.push(&from_home(path), whole.clone())
    }

    async fn flush(&mut self) -> Result<(), EnvdError> {
        let batch = std::mem::take(&mut self.batch);
        let options = self.options("");
        let written = call(self.access, || self.access.client.write_files(&options, &batch));
        let files = transfer::installed(Box::pin(written)).await??;
        files.into_iter().try_for_each(|file| self.record(file))
    }

    fn options(&self, path: &str) -> v1::OpenWrite {
        let attributes = self.attributes.clone();
        v1::OpenWrite { file: Some(file(self.access, path)), parents: true, attributes, ..Default::default() }
    }

    fn record(&mut self, file: v1::FileInfo) -> Result<(), EnvdError> {
        if file.attributes.is_empty() && !self.attributes.is_empty() {
            let message = "the file was written without its metadata, which this sandbox does not support; \
                           restart it on a newer agent";
            return Err(ApiError::new(Reason::NotSupported, message).into());
        }
        let written =
            Written { name: file.name, path: file.path, r#type: "file", metadata: metadata(file.attributes) };
        self.response_bytes += serde_json::to_vec(&written).map_or(0, |text| text.len());
        self.written.push(written);
        Ok(())
    }
}
