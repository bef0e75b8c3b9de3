//! The file operations that steps share.

use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, ErrorKind, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};

use sandkeeper_dockerfile::digest::{Digesting, digest_of};
use sandkeeper_dockerfile::files::{MAX_BYTES, Owner, decompress};
use sandkeeper_dockerfile::plan::Access;
use sandkeeper_dockerfile::references::Descriptor;
use sandkeeper_proto::v1::BuildLogKind;
use serde::Serialize;

use crate::cache::{Cache, Scratch};
use crate::files::{PackOptions, Packer, Tree, max_unpacked};
use crate::host::{Host, RootFs};
use crate::log::Log;

/// The host, the cache and the log of one build.
#[derive(Clone, Copy)]
pub(super) struct Workspace<'a> {
    pub(super) host: &'a dyn Host,
    pub(super) cache: &'a Cache,
    pub(super) log: &'a Log,
    pub(super) namespace: &'a str,
}

/// The directories of an overlay that is not mounted yet.
pub(super) struct WritableLayer {
    /// Holds the upper and the work directory.
    pub(super) scratch: Scratch,
    pub(super) root: RootFs,
}

impl<'a> Workspace<'a> {
    /// A cache key that no other namespace can produce. Files are stored with host ids, so it covers their mapping.
    pub(super) fn key(&self, kind: &str, value: &impl Serialize) -> io::Result<String> {
        let ids = [0, 1, 65_534].map(|id| self.host.host_id(id));
        digest_of(&(self.namespace, ids, self.host.is_rootless(), kind, value))
    }

    pub(super) fn pack_options(&self) -> PackOptions<'a> {
        PackOptions { host: Some(crate::files::PackHost::Build(self.host)), ..PackOptions::default() }
    }

    /// Scratch space that counts towards this build.
    pub(super) fn scratch(&self) -> io::Result<Scratch> {
        self.cache.scratch().inspect(|scratch| self.host.charge(scratch.dir()))
    }

    /// Scratch space with an empty directory at [`Scratch::files`].
    pub(super) fn new_directory(&self, access: Access) -> io::Result<Scratch> {
        let scratch = self.scratch()?;
        fs::create_dir(scratch.files())?;
        self.set_access(&scratch.files(), access)?;
        Ok(scratch)
    }

    /// Scratch space with a file at [`Scratch::blob`].
    pub(super) fn new_file(&self, content: &[u8], access: Access) -> io::Result<Scratch> {
        let scratch = self.scratch()?;
        fs::write(scratch.blob(), content)?;
        self.set_access(&scratch.blob(), access)?;
        Ok(scratch)
    }

    /// An empty writable layer over `lower`.
    pub(super) fn new_layer(&self, lower: &[PathBuf]) -> io::Result<WritableLayer> {
        let scratch = self.new_directory(Access::root(0o755))?;
        let mut root = RootFs { lower: lower.to_vec(), upper: scratch.files(), work: scratch.work() };
        fs::create_dir(&root.work)?;
        if lower.is_empty() {
            // An overlay needs at least one lower layer.
            root.lower.push(root.work.with_file_name("empty"));
            fs::create_dir(&root.lower[0])?;
        }
        Ok(WritableLayer { scratch, root })
    }

    pub(super) fn mount(&self, root: &RootFs) -> io::Result<Tree<'a>> {
        Ok(Tree { root: self.host.mount(root)?, is_context: false, host: Some(self.host) })
    }

    pub(super) fn open(&self, directory: &Path) -> io::Result<Tree<'a>> {
        Ok(Tree { root: File::open(directory)?, is_context: false, host: Some(self.host) })
    }

    pub(super) fn warn(&self, line: u32, text: &str) {
        self.log.push(BuildLogKind::Warning, line, text);
    }

    /// `path` must not be a link.
    pub(super) fn set_access(
        &self,
        path: &Path,
        Access { owner: Owner { uid, gid }, mode }: Access,
    ) -> io::Result<()> {
        lchown(path, Some(self.host.host_id(uid)), Some(self.host.host_id(gid)))?;
        fs::set_permissions(path, Permissions::from_mode(mode))
    }

    /// Creates a directory and its parents. Those that are new belong to root and have the mode 755 by default, and
    /// inherit from a setgid parent.
    pub(super) fn create_directories(
        &self,
        tree: &Tree<'_>,
        path: &Path,
        owner: Option<Owner>,
        mode: Option<u32>,
    ) -> io::Result<()> {
        const SETGID: u32 = 0o2000;
        let mut current = PathBuf::new();
        for name in &tree.resolve(path)? {
            current.push(name);
            let directory = tree.host_path(&current);
            match fs::create_dir(&directory) {
                Ok(()) => {
                    let inherited = fs::symlink_metadata(&directory)?.mode() & SETGID;
                    let Owner { uid, gid } = owner.unwrap_or(Owner::ROOT);
                    // Without an explicit owner, the directory keeps the group of a setgid parent.
                    let gid = (owner.is_some() || inherited == 0).then(|| self.host.host_id(gid));
                    lchown(&directory, Some(self.host.host_id(uid)), gid)?;
                    fs::set_permissions(
                        &directory,
                        Permissions::from_mode(mode.unwrap_or(0o755) | inherited),
                    )?;
                }
                Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
                Err(_) if fs::symlink_metadata(directory)?.is_dir() => {}
                Err(_) => {
                    return Err(io::Error::other(format!(
                        "/{} exists and is not a directory",
                        current.display()
                    )));
                }
            }
        }
        Ok(())
    }

    pub(super) fn extract(&self, archive: &Path, directory: &Path) -> io::Result<()> {
        let limit = max_unpacked(fs::metadata(archive)?.len());
        self.host.unpack(&mut decompress(archive)?, &File::open(directory)?, limit).map(drop)
    }

    /// Copies what `pack` adds into `root`. The files pass through the host's unpacker, which confines them.
    pub(super) fn transfer(
        &self,
        root: &File,
        options: PackOptions<'_>,
        pack: &dyn Fn(&mut Packer<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let (reader, mut writer) = io::pipe()?;
        std::thread::scope(|scope| {
            let unpack =
                move || self.host.unpack(&mut BufReader::with_capacity(64 << 10, reader), root, MAX_BYTES);
            let unpacker = std::thread::Builder::new().spawn_scoped(scope, unpack)?;
            let mut packer = Packer::new(&mut writer, options);
            let packed = pack(&mut packer).and_then(|()| packer.finish());
            drop(writer);
            let unpacked = unpacker.join().map_err(|_| io::Error::other("the unpacking thread panicked"))?;
            match packed {
                Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error),
                packed => unpacked.and(packed),
            }
        })
    }

    pub(super) fn publish(&self, media_type: &str, content: &[u8]) -> io::Result<Descriptor> {
        let scratch = self.scratch()?;
        let mut file = Digesting::new(File::create_new(scratch.blob())?);
        file.write_all(content)?;
        let blob = file.descriptor(media_type);
        self.host.publish_blob(&blob, &scratch.blob())?;
        Ok(blob)
    }
}
