//! Mounts cluster images in a container. Each is an overlay of the store's layers, so all containers read one copy.

use std::fs;

use futures::future::try_join_all;
use sandkeeper_agent_base::files::FileFault;
use sandkeeper_agent_base::spec::{ImageMount, SandboxSpec};
use sandkeeper_agent_images::Layers;
use sandkeeper_agent_shim::container::{ContainerSpec, MountedImage};
use sandkeeper_async::blocking;
use serde_json::{Value, json};

use super::Containers;
use crate::runtime::images::{StartError, ensure, start_error};

impl Containers {
    /// The layers of each image that a sandbox mounts, which are downloaded if necessary.
    pub(super) async fn obtain_image_mounts(&self, sandbox: &SandboxSpec) -> Result<Vec<Layers>, StartError> {
        try_join_all(sandbox.image_mounts.iter().map(|mount| self.layers_of(sandbox, mount))).await
    }

    async fn layers_of(&self, sandbox: &SandboxSpec, mount: &ImageMount) -> Result<Layers, StartError> {
        let image = ensure(&self.shims.waiting, &self.images, sandbox, &mount.image).await?;
        let layers = self.images.layers(&image).await.map_err(|error| start_error(&error))?;
        Ok(layers.expect("this runtime has its own store"))
    }

    /// Adds the mounts to the descriptions of a container. They come last, because they may be inside a volume.
    pub(super) async fn add_image_mounts(
        &self,
        sandbox: &SandboxSpec,
        layers: &[Layers],
        container: &mut ContainerSpec,
        config: &mut Value,
    ) -> Result<(), StartError> {
        for (index, (mount, layers)) in sandbox.image_mounts.iter().zip(layers).enumerate() {
            let source = self.shims.guards.dir(&sandbox.sandbox_id).path().join(format!("image-{index}"));
            let created = source.clone();
            blocking(move || fs::create_dir(&created).map_err(FileFault::of("create", &created))).await?;
            let options = ["bind", "rprivate", "ro", "nosuid", "nodev"];
            let bind = json!({ "type": "bind", "source": source.to_string_lossy(), "destination": mount.path, "options": options });
            if let Some(mounts) = config["mounts"].as_array_mut() {
                mounts.push(bind);
            }
            container.image_mounts.push(MountedImage {
                lower: layers.lower.clone(),
                layers_lock: layers.lock_path.clone(),
                source,
            });
        }
        Ok(())
    }
}
