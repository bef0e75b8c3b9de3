//! Executes `COPY` and `ADD`.

use std::cell::Cell;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use percent_encoding::percent_decode_str;
use sandkeeper_dockerfile::error::{Result, bail, because};
use sandkeeper_dockerfile::files::{Chmod, Filter, Node, Owner, Pattern, is_archive};
use sandkeeper_dockerfile::plan::{Access, CopyFiles, Git, Source};

use super::downloads::{Checkout, Download, Downloads};
use super::inputs::Inputs;
use super::workspace::Workspace;
use crate::cache::Scratch;
use crate::files::{Match, PackOptions, Tree, set_owners};
use crate::host::RootFs;

/// BuildKit's name for a download whose URL has no path.
const UNNAMED: &str = "__unnamed__";

/// The digests of the sources that the instruction itself does not determine.
pub(super) fn digests(
    copy: &CopyFiles,
    inputs: &Inputs<'_>,
    downloads: &mut Downloads,
) -> io::Result<Vec<String>> {
    let mut digests = Vec::new();
    for source in &copy.sources {
        match source {
            Source::Files { path, include, .. } => {
                let patterns = (include.as_deref(), &copy.exclude[..]);
                digests.push(inputs.content_digest(&copy.from, path, Some(patterns))?);
            }
            Source::Url { url, checksum: None, .. } => {
                digests.push(downloads.fetch_file(url, inputs.workspace)?.digest.clone())
            }
            Source::Git(Git { repository, checksum: None, .. }) if !repository.names_commit() => {
                digests.push(downloads.fetch_repository(repository, inputs.workspace)?.object.clone());
            }
            Source::Url { .. } | Source::Git(_) | Source::Heredoc { .. } => {}
        }
    }
    Ok(digests)
}

pub(super) fn execute(
    copy: &CopyFiles,
    line: u32,
    layer: &RootFs,
    inputs: &Inputs<'_>,
    downloads: &mut Downloads,
) -> Result<()> {
    let workspace = inputs.workspace;
    let mut root = workspace.mount(layer)?;
    let warn = |text: &str| workspace.warn(line, text);
    let owner = copy.chown.as_deref().map(|owner| root.owner(owner, &warn)).transpose()?;
    let is_unmapped = |id| id != 0 && workspace.host.host_id(id) == workspace.host.host_id(0);
    if owner.is_some_and(|Owner { uid, gid }| is_unmapped(uid) || is_unmapped(gid)) {
        bail!(
            "the agent runs without root, and lacks the user IDs for --chown; give its user a range in /etc/subuid and /etc/subgid"
        );
    }
    if copy.link {
        // `--link` copies into the empty upper directory, so the image's files and links have no effect.
        root = workspace.open(&layer.upper)?;
    }
    let target = Target { copy, root: &root, owner, workspace, renamed: Cell::new(0) };
    for source in &copy.sources {
        match source {
            Source::Files { path, include, unpack } => {
                let view = inputs.open(&copy.from)?;
                let full = Path::new(path).join(include.as_deref().unwrap_or_default());
                if include.is_some()
                    && !Pattern::has_wildcards(&full.to_string_lossy())
                    && view.tree.find_entry(&full)?.is_none()
                {
                    view.tree.require(&full)?;
                }
                let matches = view.tree.select(path)?;
                if matches.is_empty() {
                    warn(&format!("no files match {path}"));
                }
                // Files from a context belong to root, and those from an image keep their owners.
                let options = PackOptions {
                    owner: owner.or(view.tree.is_context.then_some(Owner::ROOT)),
                    ..target.options()
                };
                target.add_matches(
                    &matches,
                    &Filter::for_copy(include.as_deref(), &copy.exclude)?,
                    *unpack,
                    options,
                )?;
            }
            Source::Heredoc { name, content } => {
                target.add_file(
                    name,
                    &workspace.new_file(content.as_bytes(), Access::root(0o644))?,
                    false,
                )?;
            }
            Source::Url { url, checksum, unpack } => {
                let Download { file, digest } = downloads.fetch_file(url, workspace)?;
                if checksum.as_ref().is_some_and(|expected| expected != digest) {
                    bail!("the download has the digest {digest}, which differs from --checksum");
                }
                let path = url.split(['?', '#']).next().and_then(|url| url.splitn(4, '/').nth(3));
                target.add_file(
                    &percent_decode_str(path.unwrap_or_default()).decode_utf8_lossy(),
                    file,
                    *unpack,
                )?;
            }
            Source::Git(git) => {
                target.add_checkout(git, downloads.fetch_repository(&git.repository, workspace)?)?
            }
        }
    }
    if target.renamed.get() > 1 {
        warn(&format!(
            "several files were copied to one name, and only the last remains; write {}/",
            copy.destination
        ));
    }
    Ok(())
}

/// The destination of a copy.
struct Target<'a> {
    copy: &'a CopyFiles,
    root: &'a Tree<'a>,
    /// From `--chown`.
    owner: Option<Owner>,
    workspace: Workspace<'a>,
    /// The number of files that have taken the destination as their name.
    renamed: Cell<usize>,
}

impl Target<'_> {
    fn options(&self) -> PackOptions<'_> {
        PackOptions { owner: self.owner, chmod: self.copy.chmod.as_ref(), ..self.workspace.pack_options() }
    }

    fn add_matches(
        &self,
        matches: &[Match],
        filter: &Filter,
        unpack: bool,
        options: PackOptions<'_>,
    ) -> io::Result<()> {
        // Consecutive files share a stream. A directory needs its own, because it is compared with the destination.
        let is_plain = |source: &Match| !unpack && !source.node.metadata.is_dir();
        for group in matches.chunk_by(|a, b| is_plain(a) && is_plain(b)) {
            let Match { name, node } = &group[0];
            if node.metadata.is_dir() {
                self.add_directory(&node.path, filter, options)?;
            } else if unpack && node.metadata.is_file() && is_archive(&node.path)? {
                self.add_archive(&node.path)
                    .map_err(|error| because(format_args!("cannot extract {}", name.display()), &error))?;
            } else {
                self.add_files(group, options)?;
            }
        }
        Ok(())
    }

    fn add_file(&self, name: &str, file: &Scratch, unpack: bool) -> io::Result<()> {
        let name = Path::new(name).file_name().unwrap_or(UNNAMED.as_ref()).to_owned();
        self.add_matches(
            &[Match { name, node: Node::at(file.blob())? }],
            &Filter::default(),
            unpack,
            self.options(),
        )
    }

    fn add_checkout(&self, git: &Git, checkout: &Checkout) -> Result<()> {
        let Checkout { object, commit, .. } = checkout;
        if git.checksum.as_ref().is_some_and(|start| !commit.starts_with(start) && !object.starts_with(start))
        {
            bail!("the repository is at the commit {commit}, which differs from the checksum");
        }
        let tree = checkout.open(self.workspace)?;
        let directory = tree.resolve(Path::new(&git.directory))?;
        if !tree.is_dir(&directory)? {
            bail!("the repository has no directory {}", git.directory);
        }
        let mut exclude = self.copy.exclude.clone();
        if !git.keep_git_dir || directory.file_name().is_some() {
            exclude.push("**/.git".to_owned());
        }
        Ok(self.add_directory(
            &tree.host_path(&directory),
            &Filter::for_copy(None, &exclude)?,
            self.options(),
        )?)
    }

    fn add_files(&self, files: &[Match], options: PackOptions<'_>) -> io::Result<()> {
        let destination = self.root.resolve(Path::new(&self.copy.destination))?;
        if !self.copy.into_directory
            && !self.root.is_dir(&destination)?
            && let Some((parent, last)) = destination.parent().zip(files.last())
        {
            self.renamed.set(self.renamed.get() + files.len());
            self.create_directories(parent)?;
            return self
                .workspace
                .transfer(&self.root.root, options, &|packer| packer.add(&destination, &last.node));
        }
        self.create_directories(&destination)?;
        files.iter().try_for_each(|file| self.check_replaceable(&destination.join(&file.name)))?;
        self.workspace.transfer(&self.root.root, options, &|packer| {
            files.iter().try_for_each(|Match { name, node }| {
                packer.forget_links();
                packer.add(&destination.join(name), node)
            })
        })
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
    fn add_directory(&self, source: &Path, filter: &Filter, options: PackOptions<'_>) -> io::Result<()> {
        let destination = self.root.resolve(Path::new(&self.copy.destination))?;
        let check = || self.root.check();
        self.create_directories(&destination)?;
        // The directories that stay are found first, because the destination must not be read while it changes.
        let mut kept = HashSet::new();
        let mut new = None::<PathBuf>;
        filter.walk(source, &check, &mut |path, node| {
            if new.as_ref().is_some_and(|directory| path.starts_with(directory)) {
                return Ok(());
            }
            let parent = self.root.resolve(destination.join(path).parent().unwrap_or(&destination))?;
            let target = parent.join(path.file_name().unwrap_or_default());
            if !node.metadata.is_dir() {
                self.check_replaceable(&target)?;
            } else if !self.root.is_dir(&target)? {
                new = Some(path.to_owned());
            } else if self.root.host_path(&target).is_symlink() {
                // A link to a directory, such as /bin, receives the files.
                kept.insert(path.to_owned());
            } else if filter.excludes(path) {
                // A directory that only leads to the selected files keeps its owner.
                fs::set_permissions(self.root.host_path(&target), node.metadata.permissions())?;
                kept.insert(path.to_owned());
            }
            Ok(())
        })?;
        self.workspace.transfer(&self.root.root, options, &|packer| {
            filter.walk(source, &check, &mut |path, node| {
                if kept.contains(path) { Ok(()) } else { packer.add(&destination.join(path), node) }
            })
        })
    }

    /// `--chmod` and `--exclude` do not apply to the files of an archive.
    fn add_archive(&self, archive: &Path) -> io::Result<()> {
        let workspace = self.workspace;
        let destination = self.root.resolve(Path::new(&self.copy.destination))?;
        workspace.create_directories(self.root, &destination, self.owner, None)?;
        let directory = self.root.host_path(&destination);
        workspace.extract(archive, &directory)?;
        let Some(Owner { uid, gid }) = self.owner else { return Ok(()) };
        set_owners(
            archive,
            &workspace.open(&directory)?,
            Owner { uid: workspace.host.host_id(uid), gid: workspace.host.host_id(gid) },
        )
    }

    fn create_directories(&self, path: &Path) -> io::Result<()> {
        let mode = self.copy.chmod.as_ref().and_then(Chmod::destination_mode);
        self.workspace.create_directories(self.root, path, self.owner, mode)
    }
}
