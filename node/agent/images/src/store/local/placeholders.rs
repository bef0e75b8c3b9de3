//! Layers of placeholders: files that have all their attributes, but only name their content.
//!
//! Such a layer is a variant of its chain id, so names, locks and the collector treat it like an unpacked one. Its directory
//! also has its [`Table`].

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, Cursor, ErrorKind, Read};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{XattrFlags, getxattr, lsetxattr};
use rustix::io::Errno;
use sandkeeper_agent_base::overlay::{self, Overlay};
use sandkeeper_agent_shim::container::{OnDemand, on_demand};
use sandkeeper_builder::exact;
use sandkeeper_image_format::manifest::digest;

use super::apply::{Limits, apply_index};
use super::index::{ContentName, Entries, Table};
use super::layers::{FILES, while_syncing};
use super::{LAYERS, Store};
use crate::store::types::{Layer, UnpackError};

/// The attributes by which overlayfs knows a placeholder, and finds its content.
const METACOPY: &str = "trusted.overlay.metacopy";
const REDIRECT: &str = "trusted.overlay.redirect";
/// The file of a layer's table.
pub(super) const TABLE: &str = "table";
const VARIANT: &str = "/ondemand";
/// What the entries of a layer may count for. The limit of their number applies first.
const MAX_LAYER_BYTES: u64 = 32 << 30;

/// The id of a layer's placeholders on top of `below`, which is such an id or empty.
///
/// It depends on the list of entries, so an index affects no image that another agent has indexed differently.
pub(crate) fn on_demand_id(layer: &Layer, below: &str, entries: &str) -> String {
    let without_variant = layer.chain_id.split('/').next().unwrap_or_default();
    let hash = digest(format!("{} {below} {entries}", layer.chain_id).as_bytes());
    format!("{without_variant}{VARIANT}{}", &hash[hash.len() - 32..])
}

/// Whether this is an id of [`on_demand_id`].
pub(crate) fn is_on_demand(chain_id: &str) -> bool {
    chain_id.contains(VARIANT)
}

/// Whether a file of a layer that is not mounted lacks its content. Blocks.
pub fn is_placeholder(path: &Path) -> bool {
    getxattr(path, METACOPY, &mut [0_u8; 64][..]).is_ok()
}

impl Store {
    pub(crate) fn layer_path(&self, chain_id: &str) -> PathBuf {
        self.path(LAYERS, chain_id)
    }

    /// Reads the start of a list of entries, and names its contents for this store's scope.
    pub(crate) fn open_entries(&self, list: Vec<u8>) -> io::Result<Entries> {
        Table::read_entries(Cursor::new(list), &self.key_of_names()?)
    }

    /// The layer at `top` and those below it, the lowest first.
    pub(crate) fn layer_stack(&self, top: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.below(top)?.into_iter().rev().chain([top.to_owned()]).collect())
    }

    pub(crate) fn read_table(layer: &Path) -> io::Result<Table> {
        Table::read_file(&layer.join(TABLE))
    }

    /// Adds a layer on top of `below`. `layer` has its [`on_demand_id`]. Dropping the future stops the work.
    pub(crate) async fn add_placeholders(
        &self,
        layer: &Layer,
        below: &str,
        table: Arc<Table>,
        mut tar: Box<dyn Read + Send>,
    ) -> Result<(), UnpackError> {
        self.add_layer(layer, below, move |store, _, below, dir, cancelled| {
            let check = |bytes| store.check_space_unless(cancelled, bytes);
            let written =
                while_syncing(dir, || store.write_placeholders(below, dir, &table, &mut tar, &check));
            written.map_err(|error| UnpackError::Corrupt(error.to_string()))
        })
        .await
    }

    /// Returns about the disk space of the layer with all its contents.
    fn write_placeholders(
        &self,
        below: &str,
        dir: &Path,
        table: &Table,
        tar: &mut dyn Read,
        check: &dyn Fn(u64) -> io::Result<()>,
    ) -> io::Result<u64> {
        let lower = self.layers(below)?;
        let no_contents = dir.join("empty");
        fs::create_dir(&no_contents)?;
        let root = lower.scratch_overlay(dir)?.open_on_placeholders(&no_contents)?;
        // The overlay would not let its own attributes through, so they are set once it is gone.
        let by_inode = RefCell::new(HashMap::new());
        let on_file = |file: &File, number: Option<usize>| {
            let inode = file.metadata()?.ino();
            let Some(number) = number else {
                // It may have the inode of a placeholder that it has replaced.
                by_inode.borrow_mut().remove(&inode);
                return Ok(());
            };
            let content = table.contents.get(number).ok_or(ErrorKind::InvalidData)?;
            by_inode.borrow_mut().insert(inode, content.name);
            file.set_len(content.size)
        };
        let limits = Limits { bytes: MAX_LAYER_BYTES, content: exact::Content::Layer, check };
        let bytes = apply_index(tar, &root, self.ids, &limits, Some(&on_file))?;
        drop(root);
        mark_placeholders(&dir.join(FILES), by_inode.into_inner())?;
        fs::remove_dir(no_contents)?;
        table.write_file(&dir.join(TABLE))?;
        Ok(bytes + table.contents.iter().map(|content| content.size).sum::<u64>())
    }

    /// Fails unless a container on this host can read a placeholder.
    pub(crate) fn check_placeholders(&self) -> io::Result<()> {
        let scratch = self.scratch()?;
        let dir = scratch.path();
        let [lower, data, upper, work, root] =
            ["lower", "data", "upper", "work", "root"].map(|name| dir.join(name));
        [&lower, &data, &upper, &work, &root].into_iter().try_for_each(fs::create_dir)?;
        let content = "content";
        fs::write(data.join(content), content)?;
        File::create(lower.join("file"))?.set_len(content.len() as u64)?;
        mark(&lower.join("file"), content)?;
        let overlay = Overlay { lower: vec![lower], volatile: true, ..self.layers("")?.overlay(upper, work) };
        let source = OnDemand { contents: vec![data], socket: None };
        let file = overlay::open_detached(&root.join("file"), || {
            on_demand::mount(&overlay, &source, None, dir, &root)
        })?;
        if io::read_to_string(file)? == content { Ok(()) } else { Err(ErrorKind::Unsupported.into()) }
    }
}

/// Gives the files with these inodes the attributes of placeholders.
fn mark_placeholders(top: &Path, mut by_inode: HashMap<u64, ContentName>) -> io::Result<()> {
    let mut directories = vec![top.to_owned()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory)? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                directories.push(entry.path());
            } else if let Some(name) = by_inode.remove(&entry.ino()).filter(|_| kind.is_file()) {
                mark(&entry.path(), &name.to_string())?;
            }
        }
    }
    Ok(())
}

fn mark(path: &Path, content: &str) -> io::Result<()> {
    match lsetxattr(path, METACOPY, &[], XattrFlags::CREATE) {
        // The overlay has copied a linked file of a lower layer to the inode of a placeholder that was replaced.
        Err(Errno::EXIST) => Ok(()),
        marked => Ok(marked.and_then(|()| {
            lsetxattr(path, REDIRECT, format!("/{content}").as_bytes(), XattrFlags::empty())
        })?),
    }
}
