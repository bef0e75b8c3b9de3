//! Writes files as a tar stream. Contexts, copies, layers and content digests all use this one encoding.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use tar::{EntryType, Header};

use super::chmod::Chmod;
use super::filter::Filter;
use super::walk::Node;
use crate::host::{Container, Host};

/// The most uncompressed bytes of a context or layer.
pub(crate) const MAX_BYTES: u64 = 64 << 30;
/// The bytes between two checks for cancellation and disk space.
const STEP_BYTES: u64 = 4 << 20;
/// The most memory for the names of hard links. Beyond it, they become separate files.
const MAX_LINK_BYTES: usize = 32 << 20;
const BUFFER_BYTES: usize = 128 << 10;

/// What the files on an agent belong to.
#[derive(Clone, Copy)]
pub(crate) enum PackHost<'a> {
    Build(&'a dyn Host),
    Container(&'a Container<'a>),
}

impl PackHost<'_> {
    /// See [`Host::check`].
    fn check(self, bytes: u64) -> io::Result<()> {
        match self {
            Self::Build(host) => host.check(bytes),
            Self::Container(container) => (container.check)(bytes),
        }
    }

    fn root(self) -> u32 {
        match self {
            Self::Build(host) => host.host_id(0),
            Self::Container(container) => container.root,
        }
    }

    /// The full name of an attribute of overlayfs.
    pub(super) fn overlay_attribute(self, name: &str) -> String {
        let is_rootless = match self {
            Self::Build(host) => host.is_rootless(),
            Self::Container(container) => container.is_rootless,
        };
        format!("{}.overlay.{name}", if is_rootless { "user" } else { "trusted" })
    }
}

#[derive(Clone, Copy, Default)]
pub(crate) struct PackOptions<'a> {
    /// `None` on a user's machine.
    pub(crate) host: Option<PackHost<'a>>,
    /// Replaces all owners.
    pub(crate) owner: Option<(u32, u32)>,
    pub(crate) chmod: Option<&'a Chmod>,
    pub(crate) omit_times: bool,
}

pub(crate) struct Packer<'a> {
    tar: tar::Builder<BufWriter<Checked<'a>>>,
    options: PackOptions<'a>,
    /// The first name of each file that has several, by device and inode.
    links: HashMap<(u64, u64), PathBuf>,
    link_bytes: usize,
}

impl<'a> Packer<'a> {
    pub(crate) fn new(out: &'a mut dyn Write, options: PackOptions<'a>) -> Self {
        let out = BufWriter::with_capacity(
            BUFFER_BYTES,
            Checked { out, host: options.host, written: 0, allowed: 0 },
        );
        Self { tar: tar::Builder::new(out), options, links: HashMap::new(), link_bytes: 0 }
    }

    /// Adds one entry. Sockets and devices are left out.
    pub(crate) fn add(&mut self, name: &Path, node: &Node) -> io::Result<()> {
        let (metadata, kind) = (&node.metadata, node.metadata.file_type());
        if name.file_name().is_some_and(|name| name.as_bytes().starts_with(b".wh.")) {
            return Err(io::Error::other(
                "an image cannot hold a name that starts with .wh.; rename the file",
            ));
        }
        let root = self.options.host.map_or(0, PackHost::root);
        let inside = |id: u32| id.checked_sub(root).unwrap_or(id);
        let owner = self.options.owner.unwrap_or((inside(metadata.uid()), inside(metadata.gid())));
        let mode = metadata.mode() & 0o7777;
        let mode = self.options.chmod.map_or(mode, |chmod| chmod.apply(mode, kind.is_dir()));
        let mut header =
            header(owner, mode, if self.options.omit_times { 0 } else { metadata.mtime().max(0) as u64 });
        if kind.is_file() {
            self.add_file(header, name, node)
        } else if kind.is_symlink() {
            header.set_entry_type(EntryType::Symlink);
            let target = fs::read_link(&node.path)?;
            // `append_link` would normalize a short target.
            match header.set_link_name_literal(target.as_os_str().as_bytes()) {
                Ok(()) => self.tar.append_data(&mut header, name, io::empty()),
                Err(_) => self.tar.append_link(&mut header, name, target),
            }
        } else if kind.is_dir() {
            header.set_entry_type(EntryType::Directory);
            self.tar.append_data(&mut header, name.join(""), io::empty())
        } else if kind.is_fifo() {
            header.set_entry_type(EntryType::Fifo);
            self.tar.append_data(&mut header, name, io::empty())
        } else {
            Ok(())
        }
    }

    /// Adds an entry with what `filter` selects below it.
    pub(crate) fn add_tree(&mut self, name: &Path, node: &Node, filter: &Filter) -> io::Result<()> {
        self.add(name, node)?;
        if node.metadata.is_dir() {
            let host = self.options.host;
            let check = || host.map_or(Ok(()), |host| host.check(0));
            filter.walk(&node.path, &check, &mut |path, child| self.add(&name.join(path), child))?;
        }
        Ok(())
    }

    /// Adds an empty file, such as a whiteout.
    pub(crate) fn add_marker(&mut self, name: &Path) -> io::Result<()> {
        self.tar.append_data(&mut header((0, 0), 0, 0), name, io::empty())
    }

    /// Later entries will not refer to earlier ones, which they may replace.
    pub(crate) fn forget_links(&mut self) {
        self.links.clear();
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        self.tar.into_inner()?.flush()
    }

    fn add_file(&mut self, mut header: Header, name: &Path, node: &Node) -> io::Result<()> {
        let Node { path, metadata } = node;
        if let Some(capabilities) = capabilities(path) {
            self.tar.append_pax_extensions([("SCHILY.xattr.security.capability", &capabilities[..])])?;
        }
        let inode = (metadata.dev(), metadata.ino());
        if let Some(first) = self.links.get(&inode) {
            header.set_entry_type(EntryType::Link);
            return self.tar.append_link(&mut header, name, first);
        }
        if metadata.nlink() > 1 && self.link_bytes < MAX_LINK_BYTES {
            self.link_bytes += name.as_os_str().len() + 64;
            self.links.insert(inode, name.to_owned());
        }
        if self.tar.get_ref().get_ref().written.saturating_add(metadata.len()) > MAX_BYTES {
            return Err(io::Error::other(format!("the files exceed the limit of {} GiB", MAX_BYTES >> 30)));
        }
        header.set_size(metadata.len());
        let is_live = matches!(self.options.host, Some(PackHost::Container(_)));
        let mut content =
            if is_live { node.open_unchanged() } else { File::open(path) }?.take(metadata.len());
        let buffer = metadata.len().min(BUFFER_BYTES as u64) as usize;
        self.tar.append_data(&mut header, name, io::BufReader::with_capacity(buffer, &mut content))?;
        if content.limit() > 0 {
            return Err(io::Error::other("the file shrank while it was read; try again"));
        }
        Ok(())
    }
}

fn header((uid, gid): (u32, u32), mode: u32, mtime: u64) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(EntryType::Regular);
    header.set_uid(uid.into());
    header.set_gid(gid.into());
    header.set_mode(mode);
    header.set_mtime(mtime);
    header.set_size(0);
    header
}

/// A program's capabilities in revision 2. Revision 3 adds the host id of the user namespace's root.
pub(super) fn capabilities(path: &Path) -> Option<Vec<u8>> {
    const REVISION_2_BYTES: usize = 20;
    let mut value = [0_u8; 24];
    rustix::fs::lgetxattr(path, "security.capability", &mut value[..]).ok()?;
    value[3] = 2;
    Some(value[..REVISION_2_BYTES].to_vec())
}

/// A writer that stops when the host says so.
struct Checked<'a> {
    out: &'a mut dyn Write,
    host: Option<PackHost<'a>>,
    written: u64,
    /// The value of `written` at which the host is asked again.
    allowed: u64,
}

impl Write for Checked<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if let Some(host) = self.host.filter(|_| self.written >= self.allowed) {
            // `write_all` would retry an error of the kind `Interrupted` forever.
            host.check(STEP_BYTES).map_err(io::Error::other)?;
            self.allowed = self.written + STEP_BYTES;
        }
        self.out.write(bytes).inspect(|count| self.written += *count as u64)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
