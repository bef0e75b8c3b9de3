//! Reads a directory that somebody else has made, and nothing outside it. Everything here blocks.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, anyhow, ensure};
use sandkeeper_cli_base::{human, text_file};
use sandkeeper_client::v1;
use sandkeeper_system::os;

use crate::text;

/// The most directory entries that are examined. Links can lead to one directory many times.
pub(crate) const MAX_ENTRIES: usize = 100_000;
pub(crate) const MAX_DEPTH: usize = 16;
/// How often a path with a link is resolved, which is slow. A linked test needs about five.
const MAX_FOLLOWED: usize = 50_000;
/// The size limits of a file with settings, and of all settings with what their constants and aliases add.
pub(crate) const MAX_SETTINGS_BYTES: u64 = 1 << 20;
const MAX_ALL_SETTINGS_BYTES: usize = 8 << 20;
/// The size limits of a source file, and of all sources and names. A source counts as one block at least.
pub(crate) const MAX_SOURCE_BYTES: u64 = 4 << 20;
const MAX_LOADED_BYTES: u64 = 128 << 20;
const BLOCK_BYTES: u64 = 4096;

/// Names are relative to its root, and have `/` between their parts.
pub struct Tree {
    root: PathBuf,
    listed: Cell<usize>,
    followed: Cell<usize>,
    loaded: Cell<u64>,
    settings_left: Cell<usize>,
}

impl Tree {
    pub fn open(root: &Path) -> Result<Self> {
        Ok(Self {
            root: root.canonicalize()?,
            listed: Cell::default(),
            followed: Cell::default(),
            loaded: Cell::default(),
            settings_left: Cell::new(MAX_ALL_SETTINGS_BYTES),
        })
    }

    pub fn has(&self, name: &str) -> bool {
        self.path(name).is_some_and(|path| path.symlink_metadata().is_ok())
    }

    pub fn is_directory(&self, name: &str) -> bool {
        self.path(name).is_some_and(|path| path.is_dir())
    }

    /// `None`: this system would read the name as something else, such as the address of another machine.
    fn path(&self, name: &str) -> Option<PathBuf> {
        Some(self.root.join(os::from_posix(name.as_bytes()).ok()?))
    }

    /// The real path of a regular file or a directory.
    pub fn resolve(&self, name: &str) -> Result<PathBuf> {
        let is_relative = !name.starts_with('/') && name.split('/').all(|part| part != "..");
        ensure!(is_relative, "{name} must be a relative path without `..`");
        os::from_posix(name.as_bytes()).with_context(|| format!("cannot read {name}"))?;
        ensure!(self.has(name), "{name} is missing");
        let path =
            self.root.join(name).canonicalize().with_context(|| format!("cannot follow the link {name}"))?;
        self.followed.update(|count| count + usize::from(path != self.root.join(name)));
        ensure!(
            self.followed.get() <= MAX_FOLLOWED,
            "{name} exceeds the limit of {MAX_FOLLOWED} uses of links"
        );
        ensure!(path.starts_with(&self.root), "{name} is a link to the outside; replace it by a copy");
        ensure!(path.is_file() || path.is_dir(), "{name} is not a regular file");
        Ok(path)
    }

    /// The sorted entries of a directory, without hidden ones. A missing directory has none.
    pub fn children(&self, directory: &str) -> Result<Vec<String>> {
        if !self.has(directory) {
            return Ok(Vec::new());
        }
        ensure!(
            directory.split('/').count() <= MAX_DEPTH,
            "{directory} exceeds the limit of {MAX_DEPTH} levels, or is a loop of links"
        );
        let mut names = Vec::new();
        for entry in
            fs::read_dir(self.resolve(directory)?).with_context(|| format!("cannot list {directory}"))?
        {
            self.listed.update(|count| count + 1);
            ensure!(self.listed.get() <= MAX_ENTRIES, "{directory} exceeds the limit of {MAX_ENTRIES} files");
            let name = entry?.file_name().into_string();
            let name =
                name.map_err(|name| anyhow!("the name {directory}/{} is not UTF-8", name.display()))?;
            if !name.starts_with('.') && !["__MACOSX", "__pycache__"].contains(&name.as_str()) {
                self.charge(directory, (directory.len() + name.len()) as u64)?;
                names.push(if directory.is_empty() { name } else { format!("{directory}/{name}") });
            }
        }
        names.sort();
        Ok(names)
    }

    /// The files in and below a directory.
    pub fn files(&self, directory: &str) -> Result<Vec<String>> {
        let mut files = Vec::new();
        for name in self.children(directory)? {
            files.extend(if self.is_directory(&name) { self.files(&name)? } else { vec![name] });
        }
        Ok(files)
    }

    /// The text of a file with settings. A missing one is empty.
    pub fn text(&self, name: &str) -> Result<String> {
        if !self.has(name) {
            return Ok(String::new());
        }
        let file = File::open(self.resolve(name)?).with_context(|| format!("cannot read {name}"))?;
        let text = text_file::read_from(file, name, MAX_SETTINGS_BYTES)?;
        self.charge_settings(name, text.len()).map(|()| text)
    }

    pub(crate) fn settings_left(&self) -> usize {
        self.settings_left.get()
    }

    /// Counts bytes of settings, or of what they expand to.
    pub(crate) fn charge_settings(&self, name: &str, bytes: usize) -> Result<()> {
        let left = self.settings_left().checked_sub(bytes).with_context(|| {
            let limit = human::bytes(MAX_ALL_SETTINGS_BYTES as u64);
            format!(
                "{name} exceeds the limit of {limit} for all settings, with constants and aliases expanded"
            )
        })?;
        self.settings_left.set(left);
        Ok(())
    }

    /// A source file, which a job gets as `target`.
    pub fn load(&self, name: &str, target: &str) -> Result<v1::JobFile> {
        let path = self.resolve(name)?;
        self.charge(name, path.metadata()?.len().max(BLOCK_BYTES))?;
        load(&path, target)
    }

    /// Counts bytes that are read into memory for `name`.
    fn charge(&self, name: &str, bytes: u64) -> Result<()> {
        self.loaded.update(|before| before.saturating_add(bytes));
        let limit = human::bytes(MAX_LOADED_BYTES);
        ensure!(self.loaded.get() <= MAX_LOADED_BYTES, "{name} exceeds the limit of {limit} for all sources");
        Ok(())
    }
}

/// Like [`Tree::load`], for any path.
pub fn load(path: &Path, target: &str) -> Result<v1::JobFile> {
    let mut content = Vec::new();
    text::copy(path, MAX_SOURCE_BYTES, true, &mut content)?;
    let executable = os::mode(&path.metadata()?) & 0o100 != 0;
    Ok(v1::JobFile { path: target.to_owned(), content: content.into(), executable, blob: None })
}

/// The last part of a name.
pub fn base_name(name: &str) -> &str {
    name.rsplit_once('/').map_or(name, |(_, base)| base)
}

/// All but the last part of a name.
pub fn parent(name: &str) -> &str {
    name.rsplit_once('/').map_or("", |(parent, _)| parent)
}

pub fn extension(name: &str) -> &str {
    base_name(name).rsplit_once('.').map_or("", |(_, extension)| extension)
}
