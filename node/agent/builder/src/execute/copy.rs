//! Executes `COPY` and `ADD`.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use percent_encoding::percent_decode_str;
use sandkeeper_proto::v1::BuildLogKind;

use super::inputs::Inputs;
use super::workspace::Workspace;
use crate::cache::Scratch;
use crate::digest::Digesting;
use crate::error::{Result, bail, because};
use crate::files::{Match, Node, PackOptions, Packer, Tree, is_archive, walk};
use crate::plan::{Access, CopyFiles, Source};

/// The files that one step has downloaded, and their digests, by URL.
#[derive(Default)]
pub(super) struct Downloads(HashMap<String, (Scratch, String)>);

impl Downloads {
    fn get(&mut self, url: &str, workspace: Workspace<'_>) -> io::Result<&(Scratch, String)> {
        if !self.0.contains_key(url) {
            let (scratch, mut hash) = (workspace.cache.scratch()?, Digesting::new(io::sink()));
            workspace.host.download(url, &scratch.blob())?;
            workspace.set_access(&scratch.blob(), Access::root(0o600))?;
            io::copy(&mut File::open(scratch.blob())?, &mut hash)?;
            self.0.insert(url.to_owned(), (scratch, hash.digest()));
        }
        Ok(&self.0[url])
    }
}

/// The digests of the sources that the instruction itself does not determine.
pub(super) fn digests(
    copy: &CopyFiles,
    inputs: &Inputs<'_>,
    downloads: &mut Downloads,
) -> io::Result<Vec<String>> {
    let mut digests = Vec::new();
    for source in &copy.sources {
        match source {
            Source::Files(path) => digests.push(inputs.content_digest(&copy.from, path, true)?),
            Source::Url { url, checksum: None } => {
                digests.push(downloads.get(url, inputs.workspace)?.1.clone())
            }
            Source::Url { .. } | Source::Heredoc { .. } => {}
        }
    }
    Ok(digests)
}

pub(super) fn execute(
    copy: &CopyFiles,
    line: u32,
    root: &Tree<'_>,
    inputs: &Inputs<'_>,
    downloads: &mut Downloads,
) -> Result<()> {
    let workspace = inputs.workspace;
    let owner = copy.chown.as_deref().map(|owner| root.owner(owner)).transpose()?;
    let is_unmapped = |id| id != 0 && workspace.host.host_id(id) == workspace.host.host_id(0);
    if owner.is_some_and(|(uid, gid)| is_unmapped(uid) || is_unmapped(gid)) {
        bail!(
            "the agent runs without root, and lacks the user IDs for --chown; give its user a range in /etc/subuid and /etc/subgid"
        );
    }
    let target = Target { copy, root, owner, workspace };
    for source in &copy.sources {
        match source {
            Source::Files(path) => {
                let view = inputs.open(&copy.from)?;
                let matches = view.tree.select(path)?;
                if matches.is_empty() {
                    workspace.log.push(BuildLogKind::Warning, line, &format!("no files match {path}"));
                }
                target.add_matches(&matches, view.tree.is_context)?;
            }
            Source::Heredoc { name, content } => {
                target.add_file(name, &workspace.new_file(content.as_bytes(), Access::root(0o644))?)?;
            }
            Source::Url { url, checksum } => {
                let (file, digest) = downloads.get(url, workspace)?;
                if checksum.as_ref().is_some_and(|expected| expected != digest) {
                    bail!("the download has the digest {digest}, which differs from --checksum");
                }
                let path = url.split(['?', '#']).next().and_then(|url| url.splitn(4, '/').nth(3));
                target.add_file(&percent_decode_str(path.unwrap_or_default()).decode_utf8_lossy(), file)?;
            }
        }
    }
    Ok(())
}

/// The destination of a copy.
struct Target<'a> {
    copy: &'a CopyFiles,
    root: &'a Tree<'a>,
    /// From `--chown`.
    owner: Option<(u32, u32)>,
    workspace: Workspace<'a>,
}

impl Target<'_> {
    fn add_matches(&self, matches: &[Match], is_context: bool) -> Result<()> {
        let has_several = matches.len() > 1 || self.copy.sources.len() > 1;
        // Consecutive files share a stream. A directory needs its own, because it is compared with the destination.
        let is_plain = |source: &Match| !self.copy.extract && !source.node.metadata.is_dir();
        for group in matches.chunk_by(|a, b| is_plain(a) && is_plain(b)) {
            let (Match { name, node }, owner) = (&group[0], self.owner.or(is_context.then_some((0, 0))));
            if node.metadata.is_dir() {
                self.add_directory(&node.path, owner)?;
            } else if self.copy.extract && node.metadata.is_file() && is_archive(&node.path)? {
                self.add_archive(&node.path)
                    .map_err(|error| because(format_args!("cannot extract {}", name.display()), &error))?;
            } else {
                self.add_files(group, owner, has_several)?;
            }
        }
        Ok(())
    }

    fn add_file(&self, name: &str, file: &Scratch) -> Result<()> {
        let name = Path::new(name).file_name().unwrap_or_default().to_owned();
        self.add_files(
            &[Match { name, node: Node::at(file.blob())? }],
            self.owner,
            self.copy.sources.len() > 1,
        )
    }

    fn add_files(&self, files: &[Match], owner: Option<(u32, u32)>, has_several: bool) -> Result<()> {
        let destination = self.root.resolve(Path::new(&self.copy.destination))?;
        if !self.copy.into_directory && !self.root.is_dir(&destination)? {
            if has_several {
                bail!(
                    "several sources need a directory as their destination; write {}/",
                    self.copy.destination
                );
            }
            let parent = destination.parent().unwrap_or(Path::new(""));
            self.workspace.create_directories(self.root, parent, self.owner.unwrap_or_default())?;
            return Ok(self.transfer(owner, &|packer| packer.add(&destination, &files[0].node))?);
        }
        self.create_destination()?;
        for Match { name, .. } in files {
            if name.is_empty() {
                bail!("the source has no file name; add one to the destination");
            }
            self.check_replaceable(&destination.join(name))?;
        }
        Ok(self.transfer(owner, &|packer| {
            files.iter().try_for_each(|Match { name, node }| {
                packer.forget_links();
                packer.add(&destination.join(name), node)
            })
        })?)
    }

    /// Fails if a file at `target` would delete a directory. Its parent must be resolved.
    fn check_replaceable(&self, target: &Path) -> io::Result<()> {
        if fs::symlink_metadata(self.root.host_path(target)).is_ok_and(|old| old.is_dir()) {
            return Err(io::Error::other(format!(
                "cannot replace the directory /{} with a file; remove it first",
                target.display()
            )));
        }
        Ok(())
    }

    /// Merges the contents of a directory into the destination.
    fn add_directory(&self, source: &Path, owner: Option<(u32, u32)>) -> io::Result<()> {
        let destination = self.create_destination()?;
        // A link to a directory, such as /bin, stays and receives the files. The links are found first, because the
        // destination must not be read while it changes.
        let mut links = HashSet::new();
        walk(source, &mut |path, node| {
            self.workspace.host.check(0)?;
            let parent = self.root.resolve(destination.join(path).parent().unwrap_or(&destination))?;
            let target = parent.join(path.file_name().unwrap_or_default());
            if !node.metadata.is_dir() {
                return self.check_replaceable(&target).map(|()| false);
            }
            if !self.root.is_dir(&target)? {
                return Ok(false);
            }
            if self.root.host_path(&target).is_symlink() {
                links.insert(path.to_owned());
            }
            Ok(true)
        })?;
        self.transfer(owner, &|packer| {
            walk(source, &mut |path, node| {
                if !links.contains(path) {
                    packer.add(&destination.join(path), node)?;
                }
                Ok(true)
            })
        })
    }

    fn add_archive(&self, archive: &Path) -> io::Result<()> {
        if self.owner.is_none() && self.copy.chmod.is_none() {
            return self.workspace.extract(archive, &self.root.host_path(&self.create_destination()?));
        }
        let scratch = self.workspace.new_directory(Access::root(0o755))?;
        self.workspace.extract(archive, &scratch.files())?;
        self.add_directory(&scratch.files(), self.owner)
    }

    /// Creates the destination as a directory, and returns its resolved path.
    fn create_destination(&self) -> io::Result<PathBuf> {
        let path = self.root.resolve(Path::new(&self.copy.destination))?;
        self.workspace.create_directories(self.root, &path, self.owner.unwrap_or_default())?;
        Ok(path)
    }

    fn transfer(
        &self,
        owner: Option<(u32, u32)>,
        pack: &dyn Fn(&mut Packer<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let options = PackOptions { owner, chmod: self.copy.chmod.as_ref(), ..self.workspace.pack_options() };
        self.workspace.transfer(&self.root.root, options, pack)
    }
}
