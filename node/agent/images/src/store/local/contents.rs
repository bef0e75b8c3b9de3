//! The contents of placeholders. Each namespace has one copy of each, whichever images have it. Everything here blocks.
//!
//! ```text
//! contents/key               the secret in every name
//! contents/stale             a layer was removed, so some contents may be unused
//! contents/<scope>/<boot>/   verified contents that a crash of the host may damage. The next boot ignores them.
//! contents/<scope>/synced/   the same after a sync. No reader waits for the disk.
//! ```
//! A content stays for as long as any layer lists it.

use std::collections::{HashSet, VecDeque};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd as _;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};
use rustix::io::Errno;
use sandkeeper_agent_base::files::{self, Durability};
use zstd::stream::raw::{Decoder, InBuffer, Operation as _, OutBuffer};

use super::index::{Content, ContentName, Table};
use super::placeholders::TABLE;
use super::{CONTENTS, LAYERS, Store, if_exists};
use crate::scope::Scope;

const KEY: &str = "key";
const STALE: &str = "stale";
const SYNCED: &str = "synced";
const BUFFER_BYTES: usize = 128 << 10;

/// The contents of one namespace.
#[derive(Clone, Debug)]
pub(crate) struct Contents {
    fresh: PathBuf,
    synced: PathBuf,
    /// The name of the file that a layer has once all contents of it and of those below it are here.
    mark: String,
}

fn boot_id() -> io::Result<String> {
    Ok(fs::read_to_string("/proc/sys/kernel/random/boot_id")?.trim().to_owned())
}

impl Contents {
    /// A content only ever moves from the first to the second, so a search in this order cannot miss it.
    pub(crate) fn directories(&self) -> Vec<PathBuf> {
        vec![self.fresh.clone(), self.synced.clone()]
    }

    pub(crate) fn has(&self, name: ContentName) -> bool {
        let name = name.to_string();
        self.fresh.join(&name).exists() || self.synced.join(name).exists()
    }

    /// Whether [`Self::mark_complete`] was called for this layer since the host has started.
    pub(crate) fn is_complete(&self, layer: &Path) -> bool {
        fs::read_link(layer.join(&self.mark)).is_ok_and(|fresh| fresh == self.fresh)
    }

    pub(crate) fn mark_complete(&self, layer: &Path) -> io::Result<()> {
        if_exists(fs::remove_file(layer.join(&self.mark)))?;
        std::os::unix::fs::symlink(&self.fresh, layer.join(&self.mark))
    }
}

impl Store {
    /// Creates the directories of a namespace's contents.
    ///
    /// Sandboxes of several namespaces can run a shared image. Their contents are apart all the same, because the time that
    /// a read takes shows whether anybody has read that file before.
    pub(crate) fn contents(&self, namespace: &str) -> io::Result<Contents> {
        let scope = Scope::for_namespace(namespace);
        let dir = self.dir.join(CONTENTS).join(scope.append("of", '-'));
        let contents = Contents {
            fresh: dir.join(boot_id()?),
            synced: dir.join(SYNCED),
            mark: scope.append("complete", '-'),
        };
        contents.directories().iter().try_for_each(fs::create_dir_all)?;
        Ok(contents)
    }

    /// The secret for the names of the contents of this scope's layers.
    pub(super) fn key_of_names(&self) -> io::Result<Vec<u8>> {
        let path = self.dir.join(CONTENTS).join(KEY);
        if !path.exists() {
            let _lock = self.lock()?;
            fs::create_dir_all(self.dir.join(CONTENTS))?;
            // Another process may have been quicker.
            if !path.exists() {
                files::replace(&path, &rand::random::<[u8; 32]>(), Durability::Durable)
                    .map_err(|fault| fault.source)?;
            }
        }
        Ok([fs::read(path)?, self.scope.append("", '-').into_bytes()].concat())
    }

    /// The directories of all namespaces, with their parents' paths.
    fn content_directories(&self) -> io::Result<Vec<PathBuf>> {
        let mut all = Vec::new();
        for scope in self.list(CONTENTS)?.into_iter().filter(|path| path.is_dir()) {
            for directory in fs::read_dir(scope)? {
                all.push(directory?.path());
            }
        }
        // The order of `Contents::directories`.
        all.sort_by_key(|directory| directory.ends_with(SYNCED));
        Ok(all)
    }

    /// Makes the fresh contents durable, and removes those of earlier boots.
    pub(crate) fn sync_contents(&self) -> io::Result<()> {
        let mut fresh = Vec::new();
        for directory in
            self.content_directories()?.into_iter().filter(|directory| !directory.ends_with(SYNCED))
        {
            if !directory.ends_with(boot_id()?) {
                files::remove(&directory).map_err(|fault| fault.source)?;
                continue;
            }
            for file in fs::read_dir(&directory)? {
                let name = file?.file_name();
                fresh.push((directory.join(&name), directory.with_file_name(SYNCED).join(name)));
            }
        }
        if !fresh.is_empty() {
            rustix::fs::syncfs(File::open(&self.dir)?)?;
        }
        // A collection may remove any of them meanwhile.
        fresh.into_iter().try_for_each(|(from, to)| if_exists(fs::rename(from, to)).map(drop))
    }

    /// Call it before an entry of the store is removed.
    pub(super) fn note_removal(&self, entry: &Path) -> io::Result<()> {
        if entry.join(TABLE).exists() {
            // A link needs no free block, and no inode.
            match fs::hard_link(self.dir.join(CONTENTS).join(KEY), self.dir.join(CONTENTS).join(STALE)) {
                Err(error) if matches!(error.kind(), ErrorKind::AlreadyExists | ErrorKind::NotFound) => {}
                linked => linked?,
            }
        }
        Ok(())
    }

    /// Removes the contents that no layer lists, if any layer was removed.
    pub(super) fn collect_contents(&self) -> io::Result<()> {
        let stale = self.dir.join(CONTENTS).join(STALE);
        if !stale.exists() {
            return Ok(());
        }
        let directories = self.content_directories()?;
        let mut unused = HashSet::new();
        for directory in &directories {
            for file in if_exists(fs::read_dir(directory))?.into_iter().flatten() {
                unused.extend(file?.file_name().to_str().and_then(ContentName::parse));
            }
        }
        let mut read = HashSet::new();
        self.spare_listed(&mut unused, &mut read)?;
        // Reading all tables must not delay pulls. From here on no layer is added or removed.
        let _lock = self.lock()?;
        let is_current = self.spare_listed(&mut unused, &mut read)?;
        for name in unused {
            for directory in &directories {
                if_exists(fs::remove_file(directory.join(name.to_string())))?;
            }
        }
        // Otherwise a layer that was removed meanwhile has spared its contents.
        if is_current {
            if_exists(fs::remove_file(stale))?;
        }
        Ok(())
    }

    /// Takes the contents of the layers that are not in `read` out of `unused`. Returns whether all of `read` still exist.
    fn spare_listed(
        &self,
        unused: &mut HashSet<ContentName>,
        read: &mut HashSet<PathBuf>,
    ) -> io::Result<bool> {
        let layers = self.list(LAYERS)?;
        for layer in &layers {
            if !read.contains(layer) {
                // An unpacked layer has no table. Nor has one that is gone, which may come back.
                let Some(names) = if_exists(Table::read_names(&layer.join(TABLE)))? else { continue };
                for name in &names {
                    unused.remove(name);
                }
                read.insert(layer.clone());
            }
        }
        Ok(layers.iter().filter(|layer| read.contains(*layer)).count() == read.len())
    }
}

/// The data of a pack does not match its table.
#[derive(Debug, thiserror::Error)]
#[error("a file does not match its digest")]
struct Damage;

/// Whether [`Receiver::write`] has failed because of the data.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.get_ref().is_some_and(<dyn std::error::Error + Send + Sync>::is::<Damage>)
}

/// Turns consecutive frames into files. A file gets its name only once it is verified.
pub(crate) struct Receiver {
    contents: Contents,
    expected: VecDeque<Content>,
    current: Option<Partial>,
    decoder: Decoder<'static>,
    buffer: Vec<u8>,
}

struct Partial {
    file: File,
    hash: Context,
    /// The bytes of the frame that are still to come, and those of the file.
    frame_left: u64,
    size_left: u64,
}

impl Receiver {
    pub(crate) fn new(contents: Contents, expected: Vec<Content>) -> io::Result<Self> {
        let buffer = vec![0; BUFFER_BYTES];
        Ok(Self { contents, expected: expected.into(), current: None, decoder: Decoder::new()?, buffer })
    }

    /// How many contents are not stored yet.
    pub(crate) fn remaining(&self) -> usize {
        self.expected.len()
    }

    /// Fails unless all contents are stored.
    pub(crate) fn finish(self) -> io::Result<()> {
        if self.expected.is_empty() { Ok(()) } else { Err(io::Error::other(Damage)) }
    }

    pub(crate) fn write(&mut self, mut data: &[u8]) -> io::Result<()> {
        while !data.is_empty() {
            let content = *self.expected.front().ok_or_else(|| io::Error::other(Damage))?;
            let mut partial = match self.current.take() {
                Some(partial) => partial,
                None => self.begin(&content)?,
            };
            let (own, rest) = data.split_at(partial.frame_left.min(data.len() as u64) as usize);
            data = rest;
            self.decode(own, &mut partial)?;
            if partial.frame_left > 0 {
                self.current = Some(partial);
            } else {
                self.store(&content, partial)?;
                self.expected.pop_front();
            }
        }
        Ok(())
    }

    fn begin(&mut self, content: &Content) -> io::Result<Partial> {
        self.decoder.reinit()?;
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.contents.fresh, flags, Mode::RUSR)?.into();
        Ok(Partial { file, hash: Context::new(&SHA256), frame_left: content.length, size_left: content.size })
    }

    fn decode(&mut self, frame: &[u8], partial: &mut Partial) -> io::Result<()> {
        partial.frame_left -= frame.len() as u64;
        let mut input = InBuffer::around(frame);
        loop {
            let mut output = OutBuffer::around(&mut self.buffer[..]);
            self.decoder.run(&mut input, &mut output).map_err(|_| io::Error::other(Damage))?;
            let decoded = output.as_slice();
            partial.size_left = partial
                .size_left
                .checked_sub(decoded.len() as u64)
                .ok_or_else(|| io::Error::other(Damage))?;
            partial.hash.update(decoded);
            partial.file.write_all(decoded)?;
            // With a full buffer, the decoder may have more.
            if input.pos() == frame.len() && decoded.len() < BUFFER_BYTES {
                return Ok(());
            }
        }
    }

    fn store(&self, content: &Content, partial: Partial) -> io::Result<()> {
        if partial.size_left > 0 || partial.hash.finish().as_ref() != content.digest {
            return Err(io::Error::other(Damage));
        }
        let unnamed = format!("/proc/self/fd/{}", partial.file.as_raw_fd());
        let path = self.contents.fresh.join(content.name.to_string());
        match linkat(CWD, unnamed, CWD, path, AtFlags::SYMLINK_FOLLOW) {
            Ok(()) | Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}
