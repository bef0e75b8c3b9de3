//! The directory of root images. Everything here blocks.
//!
//! ```text
//! TOOL@CHAIN_ID/image    a root image; it is in use while it has another hard link
//! TOOL@CHAIN_ID/digest   its digest; the modification time is its last use
//! build-UUID/            a build in progress, which one rename completes
//! ```

use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_volumes::Reserve;
use sandkeeper_volumes::disk_space::{Level, MIB, Space};
use uuid::Uuid;

use super::error::RootImageError;
use super::mount;

const IMAGE: &str = "image";
const DIGEST: &str = "digest";
const MOUNT_POINT: &str = "files";
const BUILD_PREFIX: &str = "build-";

/// The name of a root image's directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Key(String);

impl Key {
    pub(super) fn new(chain_id: &str, tool: &str) -> Self {
        Self(format!("{tool}@{chain_id}"))
    }

    /// The snapshot that the root image was built from, if `tool` built it.
    pub(super) fn chain_id(&self, tool: &str) -> Option<&str> {
        self.0.strip_prefix(tool)?.strip_prefix('@')
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Cache {
    dir: PathBuf,
}

impl Cache {
    /// Creates the directory, and removes interrupted builds.
    pub(super) fn open(dir: PathBuf) -> Result<Self, FileFault> {
        files::create_private_directory(&dir)?;
        let cache = Self { dir };
        for name in cache.names()?.iter().filter(|name| name.starts_with(BUILD_PREFIX)) {
            remove_workspace(&cache.dir.join(name))?;
        }
        Ok(cache)
    }

    /// Links a root image to `link`, and returns its digest. `None`: it is not cached.
    pub(super) fn link(&self, key: &Key, link: &Path) -> Result<Option<String>, FileFault> {
        let dir = self.dir.join(&key.0);
        let Some(digest) = files::read_if_there(&dir.join(DIGEST))? else { return Ok(None) };
        match replace_link(&dir.join(IMAGE), link) {
            Err(_) if !dir.join(IMAGE).exists() => return Ok(None),
            linked => linked?,
        }
        // The time only ranks images for eviction.
        let _ = File::open(dir.join(DIGEST)).and_then(|file| file.set_modified(SystemTime::now()));
        Ok(Some(String::from_utf8_lossy(&digest).into_owned()))
    }

    /// A new directory for one build.
    pub(super) fn workspace(&self) -> Result<Workspace, FileFault> {
        let workspace = Workspace(self.dir.join(format!("{BUILD_PREFIX}{}", Uuid::new_v4())));
        let mount_point = workspace.mount_point();
        fs::create_dir_all(&mount_point).map_err(FileFault::of("create", &mount_point))?;
        Ok(workspace)
    }

    /// The root images that no sandbox links to, least recently used first.
    pub(super) fn unused(&self) -> Result<Vec<Key>, FileFault> {
        let mut unused = Vec::new();
        for name in self.names()?.into_iter().filter(|name| !name.starts_with(BUILD_PREFIX)) {
            let metadata = |file| fs::metadata(self.dir.join(&name).join(file));
            if !metadata(IMAGE).is_ok_and(|image| image.nlink() > 1) {
                unused.push((metadata(DIGEST).and_then(|digest| digest.modified()).ok(), Key(name)));
            }
        }
        unused.sort();
        Ok(unused.into_iter().map(|(_, key)| key).collect())
    }

    /// A sandbox that links the image meanwhile keeps its data.
    pub(super) fn remove(&self, key: &Key) -> Result<(), FileFault> {
        files::remove(&self.dir.join(&key.0))?;
        tracing::info!(root_image = key.0, "removed an unused root image");
        Ok(())
    }

    /// Evicts unused root images until `needed` more bytes leave the usual share of the disk free.
    pub(super) fn make_space(&self, needed: u64, reserve: Reserve) -> Result<(), RootImageError> {
        let mut unused = self.unused()?.into_iter();
        loop {
            let space =
                Space::of(&self.dir).map_err(FileFault::of("measure the free space of", &self.dir))?;
            let space = space.outside(reserve);
            if space.lacking(Level::CachedImages, needed) == 0 {
                return Ok(());
            }
            let spare = space.above(Level::Writes);
            match unused.next() {
                Some(key) => self.remove(&key)?,
                None if spare >= needed => return Ok(()),
                None => {
                    let needed_mib = needed.div_ceil(MIB);
                    let free_mib = spare / MIB;
                    return Err(RootImageError::NoSpace { needed_mib, free_mib });
                }
            }
        }
    }

    /// Evicts the least recently used root image, if that frees space on the disk of `path`. Returns whether it did.
    pub(crate) fn evict_one_from(&self, path: &Path) -> bool {
        let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
        if device(path) != device(&self.dir) {
            return false;
        }
        let Some(oldest) = self.unused().ok().and_then(|unused| unused.into_iter().next()) else {
            return false;
        };
        self.remove(&oldest).is_ok()
    }

    fn names(&self) -> Result<Vec<String>, FileFault> {
        let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        let names = fs::read_dir(&self.dir).and_then(|entries| entries.map(name).collect());
        names.map_err(FileFault::of("list", &self.dir))
    }
}

/// The directory of one build. Dropping it removes it.
#[derive(Debug)]
pub(super) struct Workspace(PathBuf);

impl Workspace {
    pub(super) fn path(&self) -> &Path {
        &self.0
    }

    /// An empty directory for the image's files.
    pub(super) fn mount_point(&self) -> PathBuf {
        self.0.join(MOUNT_POINT)
    }

    /// Where the root image is built.
    pub(super) fn image(&self) -> PathBuf {
        self.0.join(IMAGE)
    }

    /// Adds the built image to the cache durably, and links it to `link`.
    pub(super) fn commit(self, key: &Key, digest: &str, link: &Path) -> Result<(), FileFault> {
        let image = self.image();
        let entry = self.0.with_file_name(&key.0);
        let sealed = File::open(&image).and_then(|file| {
            file.set_permissions(Permissions::from_mode(0o444))?;
            file.sync_all()
        });
        sealed.map_err(FileFault::of("fsync", &image))?;
        remove_mount_point(&self.0)?;
        files::replace(&self.0.join(DIGEST), digest.as_bytes(), Durability::Durable)?;
        // The link comes first, so that the image is never seen unused.
        replace_link(&image, link)?;
        files::remove(&entry)?;
        fs::rename(&self.0, &entry).map_err(FileFault::of("create", &entry))
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        if let Err(fault) = remove_workspace(&self.0) {
            let fault = with_causes(&fault);
            tracing::warn!(fault, "cannot clean up after building a root image; the next start will");
        }
    }
}

fn replace_link(image: &Path, link: &Path) -> Result<(), FileFault> {
    files::remove(link)?;
    fs::hard_link(image, link).map_err(FileFault::of("create", link))
}

fn remove_mount_point(workspace: &Path) -> Result<(), FileFault> {
    let path = workspace.join(MOUNT_POINT);
    match mount::unmount(&path).and_then(|()| files::remove(&path).map_err(|fault| fault.source)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(FileFault::of("unmount", &path)),
    }
}

fn remove_workspace(workspace: &Path) -> Result<(), FileFault> {
    remove_mount_point(workspace)?;
    files::remove(workspace)
}
