//! The files of a program, its language and its main file. Reading blocks.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use sandkeeper_client::v1;
use sandkeeper_gateway::languages::{Language, Languages};

use super::tree::{self, Tree, base_name, extension};
use crate::output::warning;

/// The most files of a program, and the most header files beside a checker or an interactor.
const MAX_FILES: usize = 1024;
const MAX_HEADERS: usize = 63;
pub const HEADER_EXTENSIONS: [&str; 4] = ["h", "hh", "hpp", "hxx"];
pub const PYTHON: &str = "python";
pub const PYPY: &str = "pypy";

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
}

impl Source {
    /// A file or a directory that the user has named.
    pub fn read(path: &Path) -> Result<Self> {
        let name = path.display().to_string();
        if path.is_dir() {
            let source = Tree::open(path).and_then(|tree| Self::read_in(&tree, ""));
            return Ok(Self { name: name.clone(), ..source.with_context(|| format!("cannot load {name}"))? });
        }
        Ok(Self { files: vec![tree::load(path, base_name(&name))?], name, ..Self::default() })
    }

    pub fn read_in(tree: &Tree, name: &str) -> Result<Self> {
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

    /// Like [`Self::read`]. A single file in a compiled language gets the header files beside it.
    pub fn read_with_headers(path: &Path, languages: &Languages) -> Result<Self> {
        let (mut source, directory) = (Self::read(path)?, path.with_file_name("."));
        if source.is_directory || source.language(languages)?.compile_command(&[]).is_none() {
            return Ok(source);
        }
        for entry in
            fs::read_dir(&directory).with_context(|| format!("cannot list {}", directory.display()))?
        {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if HEADER_EXTENSIONS.contains(&extension(&name)) && entry.path().is_file() {
                ensure!(
                    source.files.len() <= MAX_HEADERS,
                    "the header files beside {} exceed the limit of {MAX_HEADERS}; move it to another directory",
                    path.display()
                );
                source.files.push(tree::load(&entry.path(), &name)?);
            }
        }
        // The order is part of the key of a compiled checker.
        source.files[1..].sort_by(|a, b| a.path.cmp(&b.path));
        Ok(source)
    }

    pub fn has(&self, path: &str) -> bool {
        self.files.iter().any(|file| file.path == path)
    }

    pub fn language<'a>(&self, languages: &'a Languages) -> Result<&'a Language> {
        if let Some(name) = &self.language {
            return languages.get(name).or_else(|| languages.by_extension(name)).ok_or_else(|| {
                let names: Vec<_> = languages.iter().map(|language| language.name.as_str()).collect();
                anyhow!(
                    "unknown language {name}; choose one of {}, or add it with --languages-file",
                    names.join(", ")
                )
            });
        }
        let paths =
            self.files.iter().map(|file| &file.path).take(if self.is_directory { MAX_FILES } else { 1 });
        let paths =
            paths.filter(|path| self.main_file.as_ref().is_none_or(|main| main == *path || !self.has(main)));
        let found: Vec<_> = paths.filter_map(|path| languages.by_extension(extension(path))).collect();
        let names =
            Vec::from_iter(found.iter().map(|language| language.name.as_str()).collect::<BTreeSet<_>>());
        match names[..] {
            [_] => Ok(found[0]),
            [] => bail!(
                "no language has the extension of {}; rename it, pass --language for a solution, or add the language \
                 with --languages-file",
                self.name
            ),
            _ => bail!(
                "{} has files in {}; keep one language, or pass --language",
                self.name,
                names.join(" and ")
            ),
        }
    }

    /// Adds files, which replace those with the same names.
    pub fn include(&mut self, other: &Self) {
        let replaced: BTreeSet<_> = other.files.iter().map(|file| &file.path).collect();
        self.files.retain(|file| !replaced.contains(&file.path));
        self.files.extend(other.files.iter().cloned());
        self.main_file = other.main_file.clone().or(self.main_file.take());
    }

    /// Returns the files for a job, and `language` with the commands for them.
    pub fn arrange(
        mut self,
        language: &Language,
        included: Option<&Self>,
    ) -> Result<(Vec<v1::JobFile>, Language)> {
        let is_source = |path: &str| language.extensions.iter().any(|known| known == extension(path));
        let adds_sources = included.iter().flat_map(|other| &other.files).any(|file| is_source(&file.path));
        // Node.js recognizes a module by its extension.
        if !self.is_directory && !adds_sources && extension(&self.files[0].path) != "mjs" {
            self.files[0].path.clone_from(&language.source_file);
            included.inspect(|other| self.include(other));
            return Ok((self.files, language.clone()));
        }
        if !self.is_directory && !is_source(&self.files[0].path) {
            self.files[0].path = format!("solution.{}", extension(&language.source_file));
        }
        included.inspect(|other| self.include(other));
        let mut sources: Vec<_> =
            self.files.iter().map(|file| file.path.as_str()).filter(|path| is_source(path)).collect();
        let named = |stem: &str| {
            let is_named =
                |path: &&str| path.rsplit_once('.').is_some_and(|(own, _)| own.eq_ignore_ascii_case(stem));
            sources.iter().position(|path| *path == stem || is_named(path))
        };
        let is_main = |path: &str| {
            is_source(path)
                && base_name(path).split('.').next().is_some_and(|stem| stem.eq_ignore_ascii_case("main"))
        };
        // An included main file is a driver, which calls the solution.
        let drivers =
            included.iter().filter(|other| other.main_file.is_none()).flat_map(|other| &other.files);
        let driver =
            drivers.map(|file| file.path.as_str()).filter(|path| is_main(path)).min_by_key(|path| path.len());
        let main = match driver.or(self.main_file.as_deref()) {
            // Java's entry point is a class, whose package need not be a directory.
            Some(main) if language.compiles_all => named(main).or_else(|| named(extension(main))),
            Some(main) => {
                Some(named(main).with_context(|| format!("{} has no main file {main}", self.name))?)
            }
            None => ["__main__", "main", "src/main", &language.source_file]
                .into_iter()
                .find_map(named)
                .or_else(|| sources.iter().position(|path| is_main(path))),
        };
        ensure!(!sources.is_empty(), "{} has no file in {}", self.name, language.name);
        if main.is_none() && self.is_directory && sources.len() > 1 && !language.compiles_all {
            warning(&format!("{} has no file named main, so {} runs", self.name, sources[0]));
        }
        sources.swap(0, main.unwrap_or(0));
        // A name must not pass for an option.
        let language =
            language.with_sources(&sources.iter().map(|path| format!("./{path}")).collect::<Vec<_>>());
        Ok((self.files, language))
    }
}
