//! Reads several directories of an overlay as one set of changes, by the rules of overlayfs.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::io::Errno;

use super::pack::PackHost;
use super::walk::{Node, open_below, open_top, path_of, walk_live};

/// What a layer has at a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Cover {
    Nothing,
    /// A directory through which lower layers show.
    Transparent,
    /// A file, a whiteout or an opaque directory.
    Opaque,
}

/// Layers, the uppermost first.
pub(crate) struct Stack<'a> {
    layers: Vec<OwnedFd>,
    host: PackHost<'a>,
}

impl<'a> Stack<'a> {
    pub(crate) fn open(layers: &[PathBuf], host: PackHost<'a>) -> io::Result<Self> {
        Ok(Self { layers: layers.iter().map(|layer| open_top(layer)).collect::<io::Result<_>>()?, host })
    }

    /// What the layers together have at `path`.
    pub(crate) fn cover(&self, path: &Path) -> io::Result<Cover> {
        self.cover_of(&self.layers, path)
    }

    /// Visits the entries of one layer that no higher layer replaces or deletes. See [`walk_live`].
    pub(crate) fn walk_visible(
        &self,
        layer: usize,
        visit: &mut dyn FnMut(&Path, &Node) -> io::Result<bool>,
    ) -> io::Result<()> {
        walk_live(&path_of(&self.layers[layer]), &mut |path, node| match self
            .cover_of(&self.layers[..layer], path)?
        {
            Cover::Nothing => visit(path, node),
            cover => Ok(cover == Cover::Transparent),
        })
    }

    fn cover_of(&self, layers: &[OwnedFd], path: &Path) -> io::Result<Cover> {
        let mut cover = Cover::Nothing;
        let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(cover) };
        for layer in layers {
            let directory = match open_below(layer, parent) {
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => continue,
                opened => opened?,
            };
            match Node::at(path_of(&directory).join(name)) {
                Ok(node) if node.metadata.is_dir() && !self.host.is_opaque(&node) => {
                    cover = Cover::Transparent
                }
                Ok(_) => return Ok(Cover::Opaque),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(cover)
    }
}
