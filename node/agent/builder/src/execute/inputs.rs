//! The contexts, images and finished stages that steps read.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::sync::Arc;

use sandkeeper_dockerfile::error::because;
use sandkeeper_dockerfile::files::{Filter, Node};
use sandkeeper_dockerfile::plan::{Access, Origin};

use super::snapshot::Snapshot;
use super::workspace::{Workspace, WritableLayer};
use crate::cache::{Entry, Scratch, Value};
use crate::files::{Match, PackOptions, Packer, Tree};

const MAX_IMAGES: usize = 64;

pub(super) struct Inputs<'a> {
    pub(super) workspace: Workspace<'a>,
    /// The finished stages, in the order of the plan.
    pub(super) stages: Vec<Snapshot>,
    /// The keys of the cache mounts that this build has emptied.
    pub(super) reset_caches: RefCell<HashSet<String>>,
    images: RefCell<HashMap<String, Snapshot>>,
    /// Holds the unpacked contexts until the build ends.
    contexts: RefCell<HashMap<String, Arc<Entry>>>,
}

/// The files of an origin.
pub(super) struct View<'a> {
    pub(super) tree: Tree<'a>,
    /// The unused writable layer of its overlay.
    _upper: Option<Scratch>,
}

impl View<'_> {
    /// Finds the source of a mount.
    pub(super) fn mountable(&self, source: &str) -> io::Result<Node> {
        let node = self.tree.require(Path::new(source))?;
        if !node.metadata.is_dir() && !node.metadata.is_file() {
            return Err(io::Error::other(format!("{source} is neither a file nor a directory")));
        }
        Ok(node)
    }
}

impl<'a> Inputs<'a> {
    pub(super) fn new(workspace: Workspace<'a>) -> Self {
        Self {
            workspace,
            stages: Vec::new(),
            reset_caches: RefCell::default(),
            images: RefCell::default(),
            contexts: RefCell::default(),
        }
    }

    /// Pulls an image. A name is resolved once in a build.
    pub(super) fn image(&self, name: &str) -> io::Result<Snapshot> {
        let mut images = self.images.borrow_mut();
        if !images.contains_key(name) {
            if images.len() == MAX_IMAGES {
                return Err(io::Error::other(format!("the build uses more than {MAX_IMAGES} images")));
            }
            images.insert(name.to_owned(), Snapshot::from_image(name, self.workspace.host.image(name)?)?);
        }
        Ok(images[name].clone())
    }

    /// The layers of an origin. A context has none.
    pub(super) fn snapshot(&self, origin: &Origin) -> io::Result<Snapshot> {
        match origin {
            Origin::Scratch | Origin::Context(_) => Ok(Snapshot::default()),
            Origin::Stage(position) => Ok(self.stages[*position].clone()),
            Origin::Image(name) => self.image(name),
        }
    }

    pub(super) fn context(&self, digest: &str) -> io::Result<Arc<Entry>> {
        let workspace = self.workspace;
        let key = self.workspace.key("context", &digest)?;
        let entry = if let Some(entry) = workspace.cache.get(&key) {
            entry
        } else {
            let scratch = workspace.new_directory(Access::root(0o755))?;
            if !digest.is_empty() {
                let fetched = workspace.host.fetch_blob(digest, &scratch.blob());
                let unpacked = fetched.and_then(|()| workspace.extract(&scratch.blob(), &scratch.files()));
                unpacked.map_err(|error| because("cannot read the build context", &error))?;
                fs::remove_file(scratch.blob())?;
            }
            workspace.cache.put(key, scratch, Value::Nothing, false)?
        };
        workspace.host.charge(entry.dir());
        self.contexts.borrow_mut().insert(digest.to_owned(), Arc::clone(&entry));
        Ok(entry)
    }

    pub(super) fn open(&self, origin: &Origin) -> io::Result<View<'a>> {
        if let Origin::Context(digest) = origin {
            let root = File::open(self.context(digest)?.files())?;
            return Ok(View {
                tree: Tree { root, is_context: true, host: Some(self.workspace.host) },
                _upper: None,
            });
        }
        let WritableLayer { scratch: upper, root } =
            self.workspace.new_layer(&self.snapshot(origin)?.lower)?;
        Ok(View { tree: self.workspace.mount(&root)?, _upper: Some(upper) })
    }

    /// Scratch space with a copy of a mount's source at [`Scratch::files`].
    pub(super) fn copy_of(&self, origin: &Origin, source: &str) -> io::Result<Scratch> {
        let workspace = self.workspace;
        let view = self.open(origin)?;
        let node = view.mountable(source)?;
        let scratch = workspace.scratch()?;
        let name = Path::new("source");
        fs::create_dir(scratch.work())?;
        workspace.transfer(&File::open(scratch.work())?, workspace.pack_options(), &|packer| {
            packer.add_tree(name, &node, &Filter::default())
        })?;
        fs::rename(scratch.work().join(name), scratch.files())?;
        Ok(scratch)
    }

    /// The digest of the names, contents and attributes of a source, without times. It is itself cached, so an
    /// unchanged build reads no files.
    ///
    /// `patterns`: the arguments of [`Filter::for_copy`], for a copy. Only then can `source` have wildcards.
    pub(super) fn content_digest(
        &self,
        origin: &Origin,
        source: &str,
        patterns: Option<(Option<&str>, &[String])>,
    ) -> io::Result<String> {
        let workspace = self.workspace;
        let key = match origin {
            Origin::Context(digest) => workspace.key("context files", &(digest, source, patterns))?,
            _ => workspace.key("image files", &(self.snapshot(origin)?.id, source, patterns))?,
        };
        if let Some(Value::Digest(digest)) = workspace.cache.get(&key).as_deref().map(Entry::value) {
            return Ok(digest.clone());
        }
        // Only the cache sees this digest, so it need not be the slower SHA-256. BLAKE3 is fastest on large writes.
        let view = self.open(origin)?;
        let mut hash = io::BufWriter::with_capacity(256 << 10, blake3::Hasher::new());
        let mut packer = Packer::new(&mut hash, PackOptions { omit_times: true, ..workspace.pack_options() });
        if let Some((include, exclude)) = patterns {
            let filter = Filter::for_copy(include, exclude)?;
            for Match { name, node } in view.tree.select(source)? {
                packer.add_tree(&Path::new("source").join(name), &node, &filter)?;
            }
        } else {
            packer.add_tree(Path::new("source"), &view.mountable(source)?, &Filter::default())?;
        }
        // Files from a context get another owner than the same files from an image.
        packer.add_marker(Path::new(if view.tree.is_context { "context" } else { "image" }))?;
        packer.finish()?;
        let digest = format!("blake3:{}", hash.into_inner()?.finalize());
        workspace.cache.put(key, workspace.scratch()?, Value::Digest(digest.clone()), false)?;
        Ok(digest)
    }
}
