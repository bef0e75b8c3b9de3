//! The directories in which a nesting container's own engines keep their data. They are beside its writable layer,
//! because they cannot be on an overlay.
//!
//! A commit adds an archive of each to the image. A start unpacks that archive if the directory does not exist yet, so a
//! disk gets the data once. The archives are untrusted.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, FileType, Mode, mknodat, syncfs};
use rustix::io::Errno;
use sandkeeper_agent_base::files;
use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_images::unpack_nested;
use sandkeeper_async::blocking;
use sandkeeper_builder::NestedData;
use sandkeeper_builder::exact::NESTED;
use tokio_util::sync::CancellationToken;

use super::Containers;
use crate::runtime::container::disk;
use crate::runtime::container::layers::{locate, path_of};
use crate::runtime::images::StartError;

/// Their names in `/var/lib`.
const ENGINES: [&str; 4] = ["buildkit", "containerd", "containers", "docker"];

/// Those of the container with this root file system.
pub(super) fn directories(overlay: &Overlay) -> Vec<NestedData> {
    ENGINES.map(|name| NestedData { name, path: overlay.upper.with_file_name(directory_name(name)) }).into()
}

fn directory_name(engine: &str) -> String {
    format!("nested-{engine}")
}

/// Whether an image has any archives. Blocks.
pub(super) fn is_in(layers: &[PathBuf]) -> bool {
    !locate(layers, Path::new(NESTED)).is_empty()
}

impl Containers {
    /// Creates the directories that are missing, with the image's data.
    pub(super) async fn create_nested_data(
        &self,
        sandbox: &SandboxSpec,
        overlay: &Overlay,
    ) -> Result<(), StartError> {
        let ids = self.ids.for_sandbox(sandbox);
        let overlay = overlay.clone();
        let is_on_disk = !overlay.volatile;
        let store = self.images.for_builds();
        let given_up = CancellationToken::new();
        let cancel_on_drop = given_up.clone().drop_guard();
        let check = move |bytes| {
            if given_up.is_cancelled() {
                return Err(io::Error::other("the start was cancelled"));
            }
            store.as_ref().map_or(Ok(()), |store| store.check_space_for_copy(bytes))
        };
        let mut work = std::pin::pin!(blocking(move || create(&overlay, ids, &check)));
        let step = "unpacking the data of nested containers";
        let finished = self.shims.waiting.during(&sandbox.sandbox_id, step, &mut work).await;
        drop(cancel_on_drop);
        // The caller may remove the directories only when nothing writes to them.
        let created = match finished {
            Some(created) => created,
            None => work.await,
        };
        created.map_err(|error| {
            let is_full = is_on_disk && error.kind() == ErrorKind::StorageFull;
            let advice = if is_full { "; check that its --disk is large enough" } else { "" };
            StartError::Here(format!("cannot create the storage of nested containers: {error}{advice}"))
        })
    }
}

fn create(overlay: &Overlay, ids: IdMap, check: &dyn Fn(u64) -> io::Result<()>) -> io::Result<()> {
    let parent = overlay.upper.parent().ok_or(ErrorKind::InvalidInput)?;
    for data in directories(overlay) {
        if fs::symlink_metadata(&data.path).is_err()
            && let Some(archive) = locate(&overlay.lower, &data.archive()).first()
        {
            // An interrupted start must not leave a part of the data under the final name.
            let partial = data.path.with_extension("partial");
            files::remove(&partial).map_err(|fault| fault.source)?;
            fs::create_dir(&partial)?;
            let top = File::open(&partial)?;
            unpack_nested(File::open(path_of(archive))?, &top, ids, check)?;
            if !overlay.volatile {
                syncfs(&top)?;
            }
            fs::rename(&partial, &data.path)?;
        }
        disk::create_dir(parent, &directory_name(data.name))?;
        ids.adopt(&data.path)?;
    }
    if is_in(&overlay.lower) {
        // A whiteout hides the archives from the container, and from its next commit.
        match mknodat(CWD, overlay.upper.join(NESTED), FileType::CharacterDevice, Mode::empty(), 0) {
            Err(Errno::EXIST) => {}
            hidden => hidden?,
        }
    }
    Ok(())
}
