//! The remote sources of one `ADD`. Each is fetched once, for the cache key or for the copy.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;

use sandkeeper_dockerfile::digest::Digesting;
use sandkeeper_dockerfile::plan::Access;
use sandkeeper_dockerfile::references::Repository;

use super::workspace::Workspace;
use crate::cache::Scratch;
use crate::files::Tree;

#[derive(Default)]
pub(super) struct Downloads {
    files: HashMap<String, Download>,
    checkouts: HashMap<Repository, Checkout>,
}

/// The content of a URL.
pub(super) struct Download {
    /// The content is at [`Scratch::blob`].
    pub(super) file: Scratch,
    pub(super) digest: String,
}

/// The files of a commit.
pub(super) struct Checkout {
    scratch: Scratch,
    /// The hash that the reference has. It differs from `commit` for an annotated tag.
    pub(super) object: String,
    pub(super) commit: String,
}

impl Downloads {
    pub(super) fn fetch_file(&mut self, url: &str, workspace: Workspace<'_>) -> io::Result<&Download> {
        if !self.files.contains_key(url) {
            let scratch = workspace.scratch()?;
            let mut hash = Digesting::new(io::sink());
            workspace.host.download(url, &scratch.blob())?;
            workspace.set_access(&scratch.blob(), Access::root(0o600))?;
            io::copy(&mut File::open(scratch.blob())?, &mut hash)?;
            self.files.insert(url.to_owned(), Download { file: scratch, digest: hash.digest() });
        }
        Ok(&self.files[url])
    }

    pub(super) fn fetch_repository(
        &mut self,
        repository: &Repository,
        workspace: Workspace<'_>,
    ) -> io::Result<&Checkout> {
        if !self.checkouts.contains_key(repository) {
            let scratch = workspace.new_directory(Access::root(0o755))?;
            workspace.host.check_out(repository, &scratch.files())?;
            let text = workspace.open(&scratch.files())?.read_text(Path::new("commit"))?;
            let [object, commit] = text.lines().collect::<Vec<_>>()[..] else {
                return Err(io::Error::other("Git did not report a commit"));
            };
            let object = object.to_owned();
            let commit = commit.to_owned();
            self.checkouts.insert(repository.clone(), Checkout { scratch, object, commit });
        }
        Ok(&self.checkouts[repository])
    }
}

impl Checkout {
    /// Opens the working tree.
    pub(super) fn open<'a>(&self, workspace: Workspace<'a>) -> io::Result<Tree<'a>> {
        let outer = workspace.open(&self.scratch.files())?;
        workspace.open(&outer.require(Path::new("tree"))?.path.join("."))
    }
}
