//! An image's files after some number of steps.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use sandkeeper_dockerfile::digest::digest_of;
use sandkeeper_dockerfile::image::{self, CONFIG_TYPE, Lineage, MANIFEST_TYPE, MAX_LAYERS, Metadata};
use sandkeeper_dockerfile::plan::{Action, Step};
use sandkeeper_dockerfile::references::Descriptor;
use sandkeeper_proto::v1::{BuildLogKind, BuildOptions, LayerCompression};

use super::gzip;
use super::workspace::Workspace;
use crate::cache::{Entry, Value};
use crate::host::BaseImage;

const PARALLEL_UPLOADS: usize = 4;

#[derive(Clone, Default)]
pub(super) struct Snapshot {
    /// The directories of its layers, the uppermost first.
    pub(super) lower: Vec<PathBuf>,
    base: Option<Arc<Base>>,
    /// The instructions since then, and their results.
    steps: Vec<(Arc<str>, Arc<Entry>)>,
    /// Identifies its files, and the commands that have run.
    pub(super) id: String,
}

/// The image that a snapshot started from.
struct Base {
    name: String,
    image: BaseImage,
}

impl Snapshot {
    pub(super) fn from_image(name: &str, image: BaseImage) -> io::Result<Self> {
        // The host finds unpacked layers by the digests in the configuration.
        let diff_ids = serde_json::from_slice::<Lineage>(&image.config)?.rootfs.diff_ids;
        let id = digest_of(&diff_ids)?;
        let lower = image.lower.clone();
        Ok(Self { lower, base: Some(Arc::new(Base { name: name.to_owned(), image })), steps: Vec::new(), id })
    }

    /// The configuration blob of its base image.
    pub(super) fn base_config(&self) -> &[u8] {
        self.base.as_ref().map_or(b"{}", |base| &base.image.config)
    }

    pub(super) fn push(&mut self, step: &Step, result: Arc<Entry>) -> io::Result<()> {
        // A command that changes no file can still fill a cache mount for the next one.
        if let Action::Run(_) = step.action {
            self.id = digest_of(&(&self.id, result.key()))?;
        }
        if let Value::Layer(layer) = result.value() {
            if self.lower.len() >= MAX_LAYERS {
                return Err(io::Error::other(format!(
                    "the image has more than {MAX_LAYERS} layers; combine some steps"
                )));
            }
            self.id = digest_of(&(&self.id, &layer.diff_id))?;
            self.lower.insert(0, result.files());
        }
        self.steps.push((step.text.as_str().into(), result));
        Ok(())
    }

    /// Uploads the image, and returns the digest of its manifest.
    pub(super) fn publish(
        &self,
        metadata: &Metadata,
        options: &BuildOptions,
        workspace: Workspace<'_>,
    ) -> io::Result<String> {
        let mut lineage = serde_json::from_slice::<Lineage>(self.base_config())?;
        let mut own = Vec::new();
        lineage.created = metadata.created.clone().or(lineage.created);
        for (instruction, result) in &self.steps {
            if let Value::Layer(layer) = result.value() {
                lineage.created = Some(metadata.created.as_ref().unwrap_or(&layer.created).clone());
                lineage.push(instruction, Some(layer.diff_id.clone()));
                own.push((layer.blob.clone(), result.blob()));
            } else {
                lineage.push(instruction, None);
            }
        }
        let mut metadata = metadata.clone();
        metadata.config.labels.extend(options.labels.clone());
        let config = image::configuration(&metadata, &lineage);
        let mut warnings =
            workspace.host.check_image(config.as_bytes(), lineage.rootfs.diff_ids.len(), &self.lower)?;
        if lineage.architecture() != image::architecture() {
            let mismatch = format!(
                "the base image is for {}, not for {}",
                lineage.architecture(),
                image::architecture()
            );
            if !options.architecture.is_empty() {
                return Err(io::Error::other(mismatch));
            }
            warnings.push(mismatch);
        }
        for warning in warnings {
            workspace.log.push(BuildLogKind::Warning, 0, &warning);
        }
        let mut layers = Vec::new();
        if let Some(Base { name, image: base }) = self.base.as_deref() {
            workspace.host.publish_image(name)?;
            layers.clone_from(&base.layers);
        }
        layers.extend(own.iter().map(|(blob, _)| blob.clone()));
        // These entries are not evicted before the upload.
        let mut converted = Vec::new();
        if options.compression() == LayerCompression::Gzip {
            for layer in layers.iter_mut().filter(|layer| !layer.media_type.ends_with("gzip")) {
                let file = own.iter().find(|(blob, _)| blob.digest == layer.digest).map(|(_, file)| &**file);
                let result = gzip::convert(layer, file, workspace)?;
                layer.clone_from(&result.blob);
                converted.push(result);
            }
            own = converted.iter().map(|layer| (layer.blob.clone(), layer.entry.blob())).collect();
        }
        upload(&own, workspace)?;
        let config = workspace.publish(CONFIG_TYPE, config.as_bytes())?;
        Ok(workspace
            .publish(MANIFEST_TYPE, image::manifest(&config, layers, &options.annotations).as_bytes())?
            .digest)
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
