//! Finds the tests in a directory, and pairs inputs with answers by their names.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use sandkeeper_cli_base::output::warning;
use sandkeeper_system::os::join_posix;

use crate::problem::MAX_TESTS;
use crate::tree::{MAX_ENTRIES, base_name, extension};

/// Kattis keeps the tests of its validators in these directories.
const VALIDATOR_DIRS: [&str; 3] = ["invalid_input", "invalid_output", "valid_output"];
/// The beginnings of names that are ignored without a warning.
const METADATA: [&str; 5] = ["._", ".DS_Store", ".git", "__MACOSX", "README"];
/// The extensions of files that describe tests. They cause no warning either.
const DESCRIPTIONS: [&str; 3] = ["desc", "hint", "yaml"];
/// The extensions that say nothing about the role of a file.
const DATA_EXTENSIONS: [&str; 6] = ["txt", "dat", "json", "csv", "tsv", "xml"];
/// The most files that the warning names.
const MAX_NAMED: usize = 50;

/// The files of a test, relative to the directory.
#[derive(Debug)]
pub struct Pair {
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
pub fn find(directory: &Path, needs_answers: bool) -> Result<Vec<Pair>> {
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
    let mut files = Vec::new();
    let mut skipped = BTreeSet::new();
    let mut pending = vec![PathBuf::new()];
    let mut seen = 0;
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
            if starts_with(".") || VALIDATOR_DIRS.iter().any(|known| name == *known) {
                skipped.insert(join_posix(&directory, name));
            } else if !entry.path().is_dir() {
                files.push(join_posix(&directory, name));
            } else if !real.starts_with(entry.path().canonicalize()?) {
                // A link to an enclosing directory is left out, because it would be a loop.
                pending.push(join_posix(&directory, name));
            }
        }
    }
    Ok((files, skipped))
}

type Groups = BTreeMap<String, BTreeMap<Role, Vec<PathBuf>>>;

/// Groups files by their exact names, and those that find no partner by the words in their names.
fn group(files: Vec<PathBuf>) -> Groups {
    let mut groups = Groups::new();
    let mut loose = Groups::new();
    for file in files {
        let (key, role) = classify(&file.to_string_lossy());
        groups.entry(key).or_default().entry(role).or_default().push(file);
    }
    let sizes = |group: &BTreeMap<Role, Vec<PathBuf>>| {
        [(Role::Input, Role::Unmarked), (Role::Answer, Role::Output)]
            .map(|(best, other)| group.get(&best).or(group.get(&other)).map_or(0, Vec::len))
    };
    for file in groups.values().filter(|group| sizes(group).contains(&0)).flat_map(BTreeMap::values).flatten()
    {
        if let Some((key, role)) = classify_loosely(&file.to_string_lossy()) {
            loose.entry(key).or_default().entry(role).or_default().push(file.clone());
        }
    }
    loose.retain(|_, group| sizes(group) == [1, 1]);
    let paired: BTreeSet<_> = loose.values().flat_map(BTreeMap::values).flatten().collect();
    for group in groups.values_mut() {
        group.retain(|_, files| {
            files.retain(|file| !paired.contains(file));
            !files.is_empty()
        });
    }
    groups.extend(loose);
    groups
}

fn pair(files: Vec<PathBuf>, needs_answers: bool) -> Result<Vec<Pair>> {
    let mut tests = Vec::new();
    for (key, group) in group(files) {
        let answer = only(group.get(&Role::Answer).or(group.get(&Role::Output)))?;
        let is_number = key.rsplit('/').next().is_some_and(|name| name.parse::<u64>().is_ok());
        let unmarked = group.get(&Role::Unmarked).filter(|_| is_number || answer.is_some());
        match (only(group.get(&Role::Input).or(unmarked))?, answer) {
            (Some(input), None) if needs_answers => {
                bail!("{} has no answer file; add one, or pass --checker or --interactor", input.display())
            }
            (Some(input), answer) => tests.push(Pair { input, answer }),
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
    match files.map_or_default(Vec::as_slice) {
        [a, b, ..] => bail!("{} and {} belong to the same test; remove one", a.display(), b.display()),
        files => Ok(files.first().cloned()),
    }
}

/// Returns the role of a file, and its path without the words that give the role.
fn classify(path: &str) -> (String, Role) {
    let mut parts: Vec<_> = path.split('/').collect();
    let name = parts.pop().unwrap_or_default();
    let directory_role = parts.iter().rev().find_map(|part| role_of(part));
    parts.retain(|part| role_of(part).is_none());

    let without_txt = name.strip_suffix(".txt").or(name.strip_suffix(".TXT"));
    let name = without_txt.unwrap_or(name);
    let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
    let extension_role = match extension.to_lowercase().as_str() {
        "a" | "ok" | "sol" => Some(Role::Answer),
        other => role_of(other),
    };
    let (name, role) = if extension_role.is_some() {
        (stem.to_owned(), extension_role)
    } else if extension.starts_with(char::is_alphabetic) {
        // `in/2.large.txt` is an input only if it has an answer.
        (name.to_owned(), without_txt.and(directory_role).filter(|role| *role != Role::Input))
    } else {
        let mut words = runs(name, u8::is_ascii_alphabetic);
        let marker = words.iter().rposition(|word| role_of(word).is_some()).map(|at| words.remove(at));
        (words.concat(), directory_role.or(marker.as_deref().and_then(role_of)))
    };
    parts.push(&name);
    (parts.join("/"), role.unwrap_or(Role::Unmarked))
}

/// Like [`classify`], for names such as `test1_out.txt`, `sum.in1` and `I.1`. No key is one of that function's.
fn classify_loosely(path: &str) -> Option<(String, Role)> {
    let path = path.to_lowercase();
    let is_initial = |word: &str| {
        base_name(&path).strip_prefix(word).is_some_and(|rest| !rest.starts_with(char::is_alphabetic))
    };
    let marker = |word: &str| match word {
        "stdin" => Some(Role::Input),
        "stdout" => Some(Role::Output),
        "i" if is_initial(word) => Some(Role::Input),
        "o" if is_initial(word) => Some(Role::Output),
        "exp" | "expectedoutput" => Some(Role::Answer),
        _ => role_of(word),
    };
    let kind = extension(&path).trim_end_matches(char::is_numeric);
    let stem = if DATA_EXTENSIONS.contains(&kind) { path.strip_suffix(kind)? } else { &path };
    if !(kind.is_empty() || DATA_EXTENSIONS.contains(&kind) || marker(kind).is_some()) {
        return None;
    }
    let parts = stem.split(|letter: char| !letter.is_alphanumeric());
    let (markers, words): (Vec<_>, Vec<_>) =
        parts.flat_map(|part| runs(part, u8::is_ascii_digit)).partition(|word| marker(word).is_some());
    let role = markers.iter().filter_map(|word| marker(word)).min().unwrap_or(Role::Unmarked);
    Some((format!("/{}", words.join("/")), role))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_teachers_and_archives_pair() {
        for (input, answer) in [
            ("input#.txt", "expected_output#.txt"),
            ("#/input.txt", "#/expectedOutput.txt"),
            ("inputs/#.txt", "expected_outputs/#.txt"),
            ("test#.txt", "test#_out.txt"),
            ("00#.dat", "00#.ans"),
            ("I.#", "O.#"),
            ("sum.in#", "sum.out#"),
            ("input/#.json", "output/#.json"),
            ("input#.csv", "output#.csv"),
            ("#.stdin", "#.stdout"),
        ] {
            let expected = ["2", "10"]
                .map(|number| [input, answer].map(|name| PathBuf::from(name.replace('#', number))));
            let others = ["input.py", "output.py", "a.cpp", "a.out"].map(PathBuf::from);
            let found = pair([expected.as_flattened(), &others].concat(), true).unwrap();
            assert_eq!(
                found.into_iter().map(|pair| [pair.input, pair.answer.unwrap()]).collect::<Vec<_>>(),
                expected
            );
        }
    }
}
