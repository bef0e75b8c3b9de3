//! Finds the language of a program, and arranges its files for that language's commands.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use sandkeeper_cli_base::output::warning;
use sandkeeper_client::v1;
use sandkeeper_problems::source::{HEADER_EXTENSIONS, MAX_FILES, Source};
use sandkeeper_problems::tree::{self, base_name, extension};
use sandkeeper_templates::languages::{Language, Languages};

/// The most header files beside a checker or an interactor.
const MAX_HEADERS: usize = 63;
pub const PYPY: &str = "pypy";

pub fn language_of<'a>(source: &Source, languages: &'a Languages) -> Result<&'a Language> {
    if let Some(name) = &source.language {
        return languages.get(name).or_else(|| languages.by_extension(name)).ok_or_else(|| {
            let names: Vec<_> = languages.iter().map(|language| language.name.as_str()).collect();
            anyhow!(
                "unknown language {name}; choose one of {}, or add it with --languages-file",
                names.join(", ")
            )
        });
    }
    let paths =
        source.files.iter().map(|file| &file.path).take(if source.is_directory { MAX_FILES } else { 1 });
    let paths =
        paths.filter(|path| source.main_file.as_ref().is_none_or(|main| main == *path || !source.has(main)));
    let found: Vec<_> = paths.filter_map(|path| languages.by_extension(extension(path))).collect();
    let names = Vec::from_iter(found.iter().map(|language| language.name.as_str()).collect::<BTreeSet<_>>());
    match names[..] {
        [_] => Ok(found[0]),
        [] => bail!(
            "no language has the extension of {}; rename it, pass --language for a solution, or add the language \
                 with --languages-file",
            source.name
        ),
        _ => bail!(
            "{} has files in {}; keep one language, or pass --language",
            source.name,
            names.join(" and ")
        ),
    }
}

/// Like [`Source::read`]. A single file in a compiled language gets the header files beside it.
pub fn read_with_headers(path: &Path, languages: &Languages) -> Result<Source> {
    let mut source = Source::read(path)?;
    let directory = path.with_file_name(".");
    if source.is_directory || language_of(&source, languages)?.compile_command(&[]).is_none() {
        return Ok(source);
    }
    for entry in fs::read_dir(&directory).with_context(|| format!("cannot list {}", directory.display()))? {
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

/// A program, as a job takes it.
pub struct Arranged {
    pub files: Vec<v1::JobFile>,
    /// Its language, with the commands for these files.
    pub language: Language,
}

/// Adds the `included` files, names the sources as `language` expects, and finds the main file.
pub fn arrange(mut source: Source, language: &Language, included: Option<&Source>) -> Result<Arranged> {
    let is_source = |path: &str| language.extensions.iter().any(|known| known == extension(path));
    let adds_sources = included.iter().flat_map(|other| &other.files).any(|file| is_source(&file.path));
    // Node.js recognizes a module by its extension.
    if !source.is_directory && !adds_sources && extension(&source.files[0].path) != "mjs" {
        source.files[0].path.clone_from(&language.source_file);
        if let Some(other) = included {
            source.include(other);
        }
        return Ok(Arranged { files: source.files, language: language.clone() });
    }
    if !source.is_directory && !is_source(&source.files[0].path) {
        source.files[0].path = format!("solution.{}", extension(&language.source_file));
    }
    if let Some(other) = included {
        source.include(other);
    }
    let mut sources: Vec<_> =
        source.files.iter().map(|file| file.path.as_str()).filter(|path| is_source(path)).collect();
    let position_of = |stem: &str| {
        let is_named =
            |path: &&str| path.rsplit_once('.').is_some_and(|(own, _)| own.eq_ignore_ascii_case(stem));
        sources.iter().position(|path| *path == stem || is_named(path))
    };
    let is_main = |path: &str| {
        is_source(path)
            && base_name(path).split('.').next().is_some_and(|stem| stem.eq_ignore_ascii_case("main"))
    };
    // An included main file is a driver, which calls the solution.
    let drivers = included.iter().filter(|other| other.main_file.is_none()).flat_map(|other| &other.files);
    let driver =
        drivers.map(|file| file.path.as_str()).filter(|path| is_main(path)).min_by_key(|path| path.len());
    let main = match driver.or(source.main_file.as_deref()) {
        // Java's entry point is a class, whose package need not be a directory.
        Some(main) if language.compiles_all => position_of(main).or_else(|| position_of(extension(main))),
        Some(main) => {
            Some(position_of(main).with_context(|| format!("{} has no main file {main}", source.name))?)
        }
        None => ["__main__", "main", "src/main", &language.source_file]
            .into_iter()
            .find_map(position_of)
            .or_else(|| sources.iter().position(|path| is_main(path))),
    };
    ensure!(!sources.is_empty(), "{} has no file in {}", source.name, language.name);
    if main.is_none() && source.is_directory && sources.len() > 1 && !language.compiles_all {
        warning(&format!("{} has no file named main, so {} runs", source.name, sources[0]));
    }
    sources.swap(0, main.unwrap_or(0));
    // A name must not pass for an option.
    let language = language.with_sources(&sources.iter().map(|path| format!("./{path}")).collect::<Vec<_>>());
    Ok(Arranged { files: source.files, language })
}
