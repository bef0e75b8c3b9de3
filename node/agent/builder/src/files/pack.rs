//! Writes files as a tar stream. Copies, layers and content digests all use this one encoding.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, BufWriter, Read, Write};
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use rustix::fs::lgetxattr;
use sandkeeper_dockerfile::files::entries::{
    BUFFER_BYTES, LINK_OVERHEAD_BYTES, MAX_LINK_BYTES, append_file, append_symlink, check_name, check_size,
    header,
};
use sandkeeper_dockerfile::files::{Chmod, Filter, Node, Owner};
use tar::{EntryType, Header};

use super::records::{self, Records, inside, unsupported};
use super::sparse::Sparse;
use super::walk::{is_whiteout, open_unchanged};
use crate::exact::{self, Content, MAX_HOLE_BYTES};
use crate::host::{Container, Host};

/// The bytes between two checks for cancellation and disk space.
const STEP_BYTES: u64 = 4 << 20;
/// The most memory for the names of hard links in a commit, which fails beyond it.
const MAX_COMMIT_LINK_BYTES: usize = 128 << 20;
/// The longest path of a commit. With an agent's data directory before it, it must stay within Linux's 4,096 bytes.
const MAX_COMMIT_PATH_BYTES: usize = 3_584;

/// The build or container on an agent whose files are packed.
#[derive(Clone, Copy)]
pub(crate) enum PackHost<'a> {
    Build(&'a dyn Host),
    Container(&'a Container<'a>),
}

impl PackHost<'_> {
    /// See [`Host::check`].
    pub(super) fn check(self, bytes: u64) -> io::Result<()> {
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

    /// Whether it is a directory that hides those of lower layers.
    pub(super) fn is_opaque(self, node: &Node) -> bool {
        let mut value = [0_u8];
        node.metadata.is_dir()
            && lgetxattr(&node.path, self.overlay_attribute("opaque"), &mut value[..]).is_ok()
            && value == *b"y"
    }

    /// The name or the absolute path under which the lower layers have a directory that was renamed.
    pub(super) fn redirect(self, node: &Node) -> Option<PathBuf> {
        let name = self.overlay_attribute("redirect");
        let origin = node.metadata.is_dir().then(|| exact::attribute(&node.path, &name).ok())??;
        (!self.is_opaque(node)).then(|| OsString::from_vec(origin).into())
    }

    /// The full name of an attribute of overlayfs.
    fn overlay_attribute(self, name: &str) -> String {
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
    pub(crate) owner: Option<Owner>,
    pub(crate) chmod: Option<&'a Chmod>,
    pub(crate) omit_times: bool,
    pub(crate) content: Content,
}

pub(crate) struct Packer<'a> {
    tar: tar::Builder<BufWriter<Checked<'a>>>,
    options: PackOptions<'a>,
    /// The first name of each file that has several, by device and inode.
    links: HashMap<(u64, u64), PathBuf>,
    link_bytes: usize,
    hole_bytes: u64,
    /// The entries so far, as an agent counts them when it unpacks.
    pub(super) entries: u64,
}

impl<'a> Packer<'a> {
    pub(crate) fn new(out: &'a mut dyn Write, options: PackOptions<'a>) -> Self {
        let out = BufWriter::with_capacity(
            BUFFER_BYTES,
            Checked { out, host: options.host, written: 0, allowed: 0 },
        );
        Self {
            tar: tar::Builder::new(out),
            options,
            links: HashMap::new(),
            link_bytes: 0,
            hole_bytes: 0,
            entries: 0,
        }
    }

    /// The container that is being committed.
    fn container(&self) -> Option<&'a Container<'a>> {
        match self.options.host {
            Some(PackHost::Container(container)) => Some(container),
            _ => None,
        }
    }

    /// Adds an entry of an overlay's upper directory. `is_opaque`: it is a directory that hides those of lower layers.
    pub(crate) fn add_change(&mut self, name: &Path, node: &Node, is_opaque: bool) -> io::Result<()> {
        if is_whiteout(node) {
            return self.add_whiteout(name);
        }
        if self.options.host.is_some_and(|host| host.redirect(node).is_some()) {
            let why = "a directory of the image was renamed, and this host's kernel has not copied it";
            return Err(io::Error::other(why));
        }
        self.add(name, node)?;
        if is_opaque { self.add_opaque_marker(name) } else { Ok(()) }
    }

    /// Deletes a file of the lower layers.
    pub(crate) fn add_whiteout(&mut self, name: &Path) -> io::Result<()> {
        // An agent also counts the file that it removes.
        self.entries += 1;
        let mut whiteout = OsString::from(".wh.");
        whiteout.extend(name.file_name());
        self.add_marker(&name.with_file_name(whiteout))
    }

    /// Deletes all that the lower layers have in a directory.
    pub(crate) fn add_opaque_marker(&mut self, directory: &Path) -> io::Result<()> {
        self.add_marker(&directory.join(".wh..wh..opq"))
    }

    /// Adds one entry. Sockets are left out. So are devices, except that a commit fails.
    pub(crate) fn add(&mut self, name: &Path, node: &Node) -> io::Result<()> {
        let metadata = &node.metadata;
        let kind = metadata.file_type();
        let is_nested = self.options.content == Content::Nested;
        if !is_nested {
            check_name(name)?;
        }
        let is_device =
            (kind.is_char_device() || kind.is_block_device()) && !(is_nested && is_whiteout(node));
        let records = match self.container() {
            _ if kind.is_socket() => return Ok(()),
            None if is_device => return Ok(()),
            None => records::for_build(node),
            Some(_) if is_device => return Err(unsupported("a device")),
            Some(_) if name.as_os_str().len() > MAX_COMMIT_PATH_BYTES => {
                return Err(unsupported(&format!("a path of over {MAX_COMMIT_PATH_BYTES} bytes")));
            }
            Some(container) => records::for_commit(node, container, self.options.content)?,
        };
        self.entries += 1;
        let root = self.options.host.map_or(0, PackHost::root);
        let actual_owner = Owner { uid: inside(metadata.uid(), root), gid: inside(metadata.gid(), root) };
        let owner = self.options.owner.unwrap_or(actual_owner);
        let mode = metadata.mode() & 0o7777;
        let mode = self.options.chmod.map_or(mode, |chmod| chmod.apply(mode, kind.is_dir()));
        let mut header =
            header(owner, mode, if self.options.omit_times { 0 } else { metadata.mtime().max(0) as u64 });
        let first_name = self.record_link(name, node)?;
        if kind.is_file() && first_name.is_none() {
            return self.add_file(header, records, name, node);
        }
        self.add_records(&records)?;
        if let Some(first_name) = first_name {
            header.set_entry_type(EntryType::Link);
            self.tar.append_link(&mut header, name, first_name)
        } else if kind.is_symlink() {
            append_symlink(&mut self.tar, header, name, &fs::read_link(&node.path)?)
        } else if kind.is_dir() {
            header.set_entry_type(EntryType::Directory);
            self.tar.append_data(&mut header, name.join(""), io::empty())
        } else if kind.is_fifo() {
            header.set_entry_type(EntryType::Fifo);
            self.tar.append_data(&mut header, name, io::empty())
        } else {
            header.set_entry_type(EntryType::Char);
            header.set_device_major(0)?;
            header.set_device_minor(0)?;
            self.tar.append_data(&mut header, name, io::empty())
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
        self.entries += 1;
        self.tar.append_data(&mut header(Owner::ROOT, 0, 0), name, io::empty())
    }

    /// Later entries will not refer to earlier ones, which they may replace.
    pub(crate) fn forget_links(&mut self) {
        self.links.clear();
    }

    pub(crate) fn finish(self) -> io::Result<()> {
        self.tar.into_inner()?.flush()
    }

    fn add_records(&mut self, records: &Records) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        self.tar.append_pax_extensions(records.iter().map(|(key, value)| (key.as_str(), value.as_slice())))
    }

    /// Remembers the first name of a file with hard links. Returns that name if the file was added before.
    fn record_link(&mut self, name: &Path, node: &Node) -> io::Result<Option<PathBuf>> {
        let metadata = &node.metadata;
        let is_commit = self.container().is_some();
        let can_be_linked =
            if is_commit { !metadata.is_dir() && !is_whiteout(node) } else { metadata.is_file() };
        if !can_be_linked {
            return Ok(None);
        }
        let inode = (metadata.dev(), metadata.ino());
        let first = self.links.get(&inode).cloned();
        if first.is_none() && metadata.nlink() > 1 && (is_commit || self.link_bytes < MAX_LINK_BYTES) {
            self.link_bytes += name.as_os_str().len() + LINK_OVERHEAD_BYTES;
            self.links.insert(inode, name.to_owned());
        }
        if self.link_bytes > MAX_COMMIT_LINK_BYTES {
            return Err(unsupported("a tree with this many hard links"));
        }
        Ok(first)
    }

    fn add_file(
        &mut self,
        mut header: Header,
        mut records: Records,
        name: &Path,
        node: &Node,
    ) -> io::Result<()> {
        let size = node.metadata.len();
        let is_commit = self.container().is_some();
        let file = if is_commit { open_unchanged(node) } else { File::open(&node.path) }?;
        if let Some(track_writes) = self.container().and_then(|container| container.track_writes) {
            track_writes(&file)?;
        }
        let may_have_holes = is_commit && node.metadata.blocks() * 512 < size;
        let sparse = if may_have_holes { Sparse::scan(&file, size)? } else { None };
        let Some(mut sparse) = sparse else {
            self.add_records(&records)?;
            return self.add_content(header, name, &mut &file, size);
        };
        self.hole_bytes += sparse.hole_bytes;
        if self.hole_bytes > MAX_HOLE_BYTES {
            return Err(unsupported(&format!("over {} GiB of holes in sparse files", MAX_HOLE_BYTES >> 30)));
        }
        for (key, value) in [("major", 1), ("minor", 0), ("realsize", size)] {
            records.insert(format!("GNU.sparse.{key}"), value.to_string().into());
        }
        // GNU tar reads these records only for a POSIX header.
        if let Some(fields) = header.as_gnu_mut() {
            fields.magic = *b"ustar\0";
            fields.version = *b"00";
        }
        self.add_records(&records)?;
        let size = sparse.entry_bytes;
        self.add_content(header, name, &mut sparse, size)
    }

    fn add_content(
        &mut self,
        header: Header,
        name: &Path,
        content: &mut dyn Read,
        size: u64,
    ) -> io::Result<()> {
        check_size(self.tar.get_ref().get_ref().written.saturating_add(size))?;
        append_file(&mut self.tar, header, name, content, size)
    }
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
