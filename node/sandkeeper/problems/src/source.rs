//! The files of a program, and what is declared about it. Reading blocks.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use sandkeeper_client::v1;

use crate::tree::{self, Tree};

/// The most files of a program.
pub const MAX_FILES: usize = 1024;
pub const HEADER_EXTENSIONS: [&str; 4] = ["h", "hh", "hpp", "hxx"];
pub const PYTHON: &str = "python";

#[derive(Clone, Default)]
pub struct Source {
    /// For messages.
    pub name: String,
    pub files: Vec<v1::JobFile>,
    /// The files keep their names. Otherwise the first is the only source, and gets the name that its language expects.
    pub is_directory: bool,
    /// `None`: the extensions decide.
    pub language: Option<String>,
    pub main_file: Option<String>,
    /// If it is in Python, its judge runs it with PyPy.
    pub prefers_pypy: bool,
    /// If it is in C++, its judge compiles it with this standard, such as 23.
    pub cpp_standard: Option<u8>,
}

impl Source {
    /// A file or a directory that the user has named.
    pub fn read(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        if path.is_dir() {
            let source = Tree::open(path).and_then(|tree| Self::read_in(&tree, ""));
            return Ok(Self { name: name.clone(), ..source.with_context(|| format!("cannot load {name}"))? });
        }
        let target = path.file_name().unwrap_or_default().to_string_lossy();
        Ok(Self { files: vec![tree::load(path, &target)?], name, ..Self::default() })
    }

    pub(crate) fn read_in(tree: &Tree, name: &str) -> Result<Self> {
        let is_directory = tree.is_directory(name);
        let (names, base) = if is_directory {
            (tree.files(name)?, name)
        } else {
            (vec![name.to_owned()], tree::parent(name))
        };
        ensure!(names.len() <= MAX_FILES, "./{name} exceeds the limit of {MAX_FILES} files");
        let files = names.iter().map(|file| tree.load(file, file[base.len()..].trim_start_matches('/')));
        Ok(Self {
            name: name.to_owned(),
            files: files.collect::<Result<_>>()?,
            is_directory,
            ..Self::default()
        })
    }

    pub fn has(&self, path: &str) -> bool {
        self.files.iter().any(|file| file.path == path)
    }

    /// Adds files, which replace those with the same names.
    pub fn include(&mut self, other: &Self) {
        let replaced: BTreeSet<_> = other.files.iter().map(|file| &file.path).collect();
        self.files.retain(|file| !replaced.contains(&file.path));
        self.files.extend(other.files.iter().cloned());
        self.main_file = other.main_file.clone().or(self.main_file.take());
    }
}
