//! Finds the tests in a directory, and pairs inputs with answers by their names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};

use crate::output::warning;

/// The most cases of a job.
const MAX_TESTS: usize = 1000;
/// The most directory entries that are examined.
const MAX_ENTRIES: usize = 100_000;
/// Kattis keeps the tests of its validators in these directories.
const OF_VALIDATORS: [&str; 3] = ["invalid_input", "invalid_output", "valid_output"];
/// The beginnings of names that are ignored without a warning.
const METADATA: [&str; 5] = ["._", ".DS_Store", ".git", "__MACOSX", "README"];
/// The extensions of files that describe tests. They cause no warning either.
const DESCRIPTIONS: [&str; 3] = ["desc", "hint", "yaml"];
/// The most files that the warning names.
const MAX_NAMED: usize = 50;

/// The files of a test, relative to the directory.
#[derive(Debug)]
pub struct Test {
    pub input: PathBuf,
    pub answer: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Role {
    Input,
    Answer,
    /// The answer if there is no other. Beside one, it is usually left from a local run.
    Output,
    /// The input if it has an answer, or if its name is a number.
    Unmarked,
}

/// Returns the tests in natural order, and warns of the other files. This blocks.
pub fn find(directory: &Path, needs_answers: bool) -> Result<Vec<Test>> {
    let context = || format!("cannot use the tests in {}", directory.display());
    let (files, mut unused) = list(directory).with_context(context)?;
    unused.extend(files.iter().cloned());
    let tests = pair(files, needs_answers).with_context(context)?;
    for file in tests.iter().flat_map(|test| [&test.input].into_iter().chain(&test.answer)) {
        unused.remove(file);
    }
    unused.retain(|file| {
        !DESCRIPTIONS.iter().any(|known| file.extension().is_some_and(|found| found == *known))
    });
    if !unused.is_empty() {
        let mut names: Vec<_> =
            unused.iter().take(MAX_NAMED).map(|file| file.display().to_string()).collect();
        names.extend((unused.len() > MAX_NAMED).then(|| format!("and {} more", unused.len() - MAX_NAMED)));
        warning(&format!("these belong to no test, and are ignored: {}", names.join(", ")));
    }
    Ok(tests)
}

/// Returns the files that may belong to tests, and the files and directories that were skipped.
fn list(root: &Path) -> Result<(Vec<PathBuf>, BTreeSet<PathBuf>)> {
    let (mut files, mut skipped) = (Vec::new(), BTreeSet::new());
    let (mut pending, mut seen) = (vec![PathBuf::new()], 0);
    while let Some(directory) = pending.pop() {
        let real = root.join(&directory).canonicalize()?;
        for entry in fs::read_dir(&real)? {
            seen += 1;
            ensure!(
                seen <= MAX_ENTRIES,
                "it exceeds the limit of {MAX_ENTRIES} files; choose a subdirectory"
            );
            let entry = entry?;
            let name = entry.file_name();
            let starts_with = |start: &str| name.as_encoded_bytes().starts_with(start.as_bytes());
            if METADATA.into_iter().any(starts_with) {
                continue;
            }
            if starts_with(".") || OF_VALIDATORS.iter().any(|known| name == *known) {
                skipped.insert(directory.join(name));
            } else if !entry.path().is_dir() {
                files.push(directory.join(name));
            } else if !real.starts_with(entry.path().canonicalize()?) {
                pending.push(directory.join(name));
            }
        }
    }
    Ok((files, skipped))
}

fn pair(files: Vec<PathBuf>, needs_answers: bool) -> Result<Vec<Test>> {
    let mut groups = BTreeMap::<String, BTreeMap<Role, Vec<PathBuf>>>::new();
    for file in files {
        let (key, role) = classify(&file.to_string_lossy());
        groups.entry(key).or_default().entry(role).or_default().push(file);
    }
    let mut tests = Vec::new();
    for (key, group) in groups {
        let answer = only(group.get(&Role::Answer).or(group.get(&Role::Output)))?;
        let is_number = key.rsplit('/').next().is_some_and(|name| name.parse::<u64>().is_ok());
        let unmarked = group.get(&Role::Unmarked).filter(|_| is_number || answer.is_some());
        match (only(group.get(&Role::Input).or(unmarked))?, answer) {
            (Some(input), None) if needs_answers => {
                bail!("{} has no answer file; add one, or pass --checker or --interactor", input.display())
            }
            (Some(input), answer) => tests.push(Test { input, answer }),
            (None, _) => {}
        }
    }
    ensure!(
        !tests.is_empty(),
        "there are none; name them like 1.in and 1.ans, or input1.txt and output1.txt"
    );
    let count = tests.len();
    ensure!(count <= MAX_TESTS, "{count} tests exceed the limit of {MAX_TESTS}; split the directory");
    tests.sort_by_cached_key(|test| natural(&test.input.to_string_lossy()));
    Ok(tests)
}

fn only(files: Option<&Vec<PathBuf>>) -> Result<Option<PathBuf>> {
    match files.map(Vec::as_slice).unwrap_or_default() {
        [a, b, ..] => bail!("{} and {} belong to the same test; remove one", a.display(), b.display()),
        files => Ok(files.first().cloned()),
    }
}

/// Returns the role of a file, and its path without the words that give the role.
fn classify(path: &str) -> (String, Role) {
    let mut parts: Vec<_> = path.split('/').collect();
    let name = parts.pop().unwrap_or_default();
    let of_directory = parts.iter().rev().find_map(|part| role_of(part));
    parts.retain(|part| role_of(part).is_none());

    let of_text = name.strip_suffix(".txt").or(name.strip_suffix(".TXT"));
    let name = of_text.unwrap_or(name);
    let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
    let of_extension = match extension.to_lowercase().as_str() {
        "a" | "ok" | "sol" => Some(Role::Answer),
        other => role_of(other),
    };
    let (name, role) = if of_extension.is_some() {
        (stem.to_owned(), of_extension)
    } else if extension.starts_with(char::is_alphabetic) {
        // `in/2.large.txt` is an input only if it has an answer.
        (name.to_owned(), of_text.and(of_directory).filter(|role| *role != Role::Input))
    } else {
        let mut words = runs(name, u8::is_ascii_alphabetic);
        let marker = words.iter().rposition(|word| role_of(word).is_some()).map(|at| words.remove(at));
        (words.concat(), of_directory.or(marker.as_deref().and_then(role_of)))
    };
    parts.push(&name);
    (parts.join("/"), role.unwrap_or(Role::Unmarked))
}

fn role_of(word: &str) -> Option<Role> {
    match word.to_lowercase().as_str() {
        "in" | "inp" | "input" | "inputs" => Some(Role::Input),
        "ans" | "answer" | "answers" | "expected" => Some(Role::Answer),
        "out" | "output" | "outputs" => Some(Role::Output),
        _ => None,
    }
}

/// A sort key that puts 2 before 10.
fn natural(name: &str) -> String {
    let pad = |run: String| if run.parse::<u64>().is_ok() { format!("{run:0>20}") } else { run };
    runs(name, u8::is_ascii_digit).into_iter().map(pad).collect()
}

/// Splits a text wherever a class of ASCII characters begins or ends.
fn runs(text: &str, class: fn(&u8) -> bool) -> Vec<String> {
    let runs = text.as_bytes().chunk_by(|a, b| class(a) == class(b));
    runs.map(|run| String::from_utf8_lossy(run).into_owned()).collect()
}
