//! An image's files after some number of steps.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use super::workspace::Workspace;
use crate::cache::{Entry, Value};
use crate::digest::digest_of;
use crate::host::{BaseImage, Descriptor};
use crate::image::{self, CONFIG_TYPE, Lineage, MANIFEST_TYPE, Metadata};

/// The most layers of an image. An overlay's mount options must fit into one page.
const MAX_LAYERS: usize = 256;
const MAX_CONFIG_BYTES: usize = 4 << 20;
const PARALLEL_UPLOADS: usize = 4;

#[derive(Clone, Default)]
pub(super) struct Snapshot {
    /// The directories of its layers, the uppermost first.
    pub(super) lower: Vec<PathBuf>,
    /// The name and content of the image that it started from.
    base: Option<Arc<(String, BaseImage)>>,
    /// The instructions since then, and their results.
    steps: Vec<(Arc<str>, Arc<Entry>)>,
    /// Identifies its files.
    pub(super) id: String,
}

impl Snapshot {
    pub(super) fn of_image(name: &str, image: BaseImage) -> io::Result<Self> {
        // The host finds unpacked layers by the digests in the configuration.
        let diff_ids = serde_json::from_slice::<Lineage>(&image.config)?.rootfs.diff_ids;
        let (id, lower) = (digest_of(&diff_ids)?, image.lower.clone());
        Ok(Self { lower, base: Some(Arc::new((name.to_owned(), image))), steps: Vec::new(), id })
    }

    /// The configuration blob of its base image.
    pub(super) fn base_config(&self) -> &[u8] {
        self.base.as_ref().map_or(b"{}", |base| &base.1.config)
    }

    pub(super) fn push(&mut self, instruction: &str, result: Arc<Entry>) -> io::Result<()> {
        if let Value::Layer(layer) = result.value() {
            if self.lower.len() >= MAX_LAYERS {
                return Err(io::Error::other(format!(
                    "the image has more than {MAX_LAYERS} layers; combine some steps"
                )));
            }
            self.id = digest_of(&(&self.id, &layer.diff_id))?;
            self.lower.insert(0, result.files());
        }
        self.steps.push((instruction.into(), result));
        Ok(())
    }

    /// Uploads the image, and returns the digest of its manifest.
    pub(super) fn publish(&self, metadata: &Metadata, workspace: Workspace<'_>) -> io::Result<String> {
        let (mut lineage, mut own) = (serde_json::from_slice::<Lineage>(self.base_config())?, Vec::new());
        for (instruction, result) in &self.steps {
            if let Value::Layer(layer) = result.value() {
                lineage.created = Some(layer.created.clone());
                lineage.push(instruction, Some(layer.diff_id.clone()));
                own.push((layer.blob.clone(), result.blob()));
            } else {
                lineage.push(instruction, None);
            }
        }
        let config = image::configuration(metadata, &lineage);
        if config.len() > MAX_CONFIG_BYTES {
            return Err(io::Error::other(format!(
                "its configuration is larger than {} MiB",
                MAX_CONFIG_BYTES >> 20
            )));
        }
        let mut layers = Vec::new();
        if let Some((name, base)) = self.base.as_deref() {
            workspace.host.publish_image(name)?;
            layers.clone_from(&base.layers);
        }
        upload(&own, workspace)?;
        layers.extend(own.into_iter().map(|(blob, _)| blob));
        let config = workspace.publish(CONFIG_TYPE, config.as_bytes())?;
        Ok(workspace.publish(MANIFEST_TYPE, image::manifest(&config, layers).as_bytes())?.digest)
    }
}

fn upload(blobs: &[(Descriptor, PathBuf)], workspace: Workspace<'_>) -> io::Result<()> {
    let queue = parking_lot::Mutex::new(blobs.iter());
    let work = || {
        std::iter::from_fn(|| queue.lock().next())
            .try_for_each(|(blob, path)| workspace.host.publish_blob(blob, path))
    };
    std::thread::scope(|scope| {
        let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, work);
        let threads = (0..blobs.len().min(PARALLEL_UPLOADS)).map(spawn).collect::<io::Result<Vec<_>>>()?;
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| io::Error::other("an upload panicked"))?)
    })
}
