//! Writes the files of a context as a tar stream, in which all belong to root.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use sandkeeper_system::os::{self, FileId};
use sandkeeper_system::unix_time;
use tar::{Builder, EntryType};

use crate::files::entries::{
    BUFFER_BYTES, LINK_OVERHEAD_BYTES, MAX_LINK_BYTES, append_file, append_symlink, check_name, check_size,
    header,
};
use crate::files::{CAPABILITIES_RECORD, Node, Owner, capabilities};

pub(super) struct Packer<W: Write> {
    tar: Builder<BufWriter<W>>,
    /// The first name of each file that has several.
    links: HashMap<FileId, PathBuf>,
    link_bytes: usize,
    content_bytes: u64,
}

impl<W: Write> Packer<W> {
    pub(super) fn new(out: W) -> Self {
        let tar = Builder::new(BufWriter::with_capacity(BUFFER_BYTES, out));
        Self { tar, links: HashMap::new(), link_bytes: 0, content_bytes: 0 }
    }

    /// Adds one entry. Sockets and devices are left out.
    pub(super) fn add(&mut self, name: &Path, Node { path, metadata }: &Node) -> io::Result<()> {
        check_name(name)?;
        let modified = unix_time::since_epoch(metadata.modified()?).as_secs();
        let mut header = header(Owner::ROOT, os::mode(metadata), modified);
        if metadata.is_symlink() {
            append_symlink(&mut self.tar, header, name, &fs::read_link(path)?)
        } else if metadata.is_dir() {
            header.set_entry_type(EntryType::Directory);
            self.tar.append_data(&mut header, os::join_posix(name, ""), io::empty())
        } else if os::is_fifo(metadata) {
            header.set_entry_type(EntryType::Fifo);
            self.tar.append_data(&mut header, name, io::empty())
        } else if metadata.is_file() {
            if let Some(value) = capabilities(path) {
                self.tar.append_pax_extensions([(CAPABILITIES_RECORD, &value[..])])?;
            }
            let id = os::hard_link_id(metadata);
            if let Some(first_name) = id.and_then(|id| self.links.get(&id)) {
                header.set_entry_type(EntryType::Link);
                return self.tar.append_link(&mut header, name, first_name);
            }
            if let Some(id) = id.filter(|_| self.link_bytes < MAX_LINK_BYTES) {
                self.link_bytes += name.as_os_str().len() + LINK_OVERHEAD_BYTES;
                self.links.insert(id, name.to_owned());
            }
            self.content_bytes = self.content_bytes.saturating_add(metadata.len());
            check_size(self.content_bytes)?;
            append_file(&mut self.tar, header, name, &mut File::open(path)?, metadata.len())
        } else {
            Ok(())
        }
    }

    pub(super) fn finish(self) -> io::Result<()> {
        self.tar.into_inner()?.flush()
    }
}
