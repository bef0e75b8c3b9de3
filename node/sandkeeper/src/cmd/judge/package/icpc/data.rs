//! Reads the tests in `data`, and the settings of their directories.

use anyhow::{Result, ensure};
use sandkeeper_client::v1;

use super::contents::Contents;
use super::groups::{self, Directories, Grading, Scoring};
use super::settings::Settings;
use crate::cmd::judge::problem::{MAX_TESTS, Test};
use crate::cmd::judge::tree::{base_name, extension, parent};
use crate::output::warning;

/// The keys of a test or a directory on which judging does not depend.
const DESCRIPTIVE: &str = "input_validator_flags input_validator_args input_visualizer_args output_visualizer_args \
    full_feedback hint description range";
/// These directories in `data` test the validators.
const OF_VALIDATORS: [&str; 3] = ["invalid_", "valid_output", "bad"];

/// Every test gets `flags` before its own.
pub fn read(
    contents: &Contents<'_>,
    flags: &[String],
    scoring: Option<Scoring>,
) -> Result<(Vec<Test>, Vec<v1::CaseGroup>)> {
    let mut reader = Reader { contents, tests: Vec::new(), directories: Directories::new() };
    reader.directory("data", &[])?;
    let Reader { mut tests, directories, .. } = reader;
    ensure!(!tests.is_empty(), "data/sample and data/secret have no file NAME.in");
    for test in &mut tests {
        test.case.checker_args.splice(..0, flags.iter().cloned());
    }
    let groups = scoring.map(|scoring| groups::assign(scoring, &directories, &mut tests));
    Ok((tests, groups.unwrap_or_default()))
}

struct Reader<'a> {
    contents: &'a Contents<'a>,
    tests: Vec<Test>,
    directories: Directories,
}

impl Reader<'_> {
    fn directory(&mut self, path: &str, inherited: &[String]) -> Result<()> {
        let (tree, name) = (self.contents.tree, short(path));
        let [newer, older] = ["test_group", "testdata"].map(|stem| format!("{path}/{stem}.yaml"));
        let file = if tree.has(&newer) { newer } else { older };
        let mut settings = self.contents.settings(&file)?;
        let grading = Grading::read(&mut settings, self.directories.get(parent(name)), tree.has(&file))?;
        self.directories.insert(name.to_owned(), grading);
        let arguments = finish(settings, &file, inherited)?;

        let mut entries = tree.children(path)?;
        entries.sort_by(|a, b| a.trim_end_matches(".in").cmp(b.trim_end_matches(".in")));
        for entry in entries {
            let (base, is_directory) = (base_name(&entry), tree.is_directory(&entry));
            ensure!(extension(base) != "files", "{entry}: files for a single test are not supported");
            if name.is_empty() && !["sample", "secret"].contains(&base) {
                if (is_directory || extension(base) == "in")
                    && !OF_VALIDATORS.iter().any(|own| base.starts_with(own))
                {
                    warning(&format!("{entry} is outside data/sample and data/secret, and is not judged"));
                }
            } else if is_directory {
                self.directory(&entry, &arguments)?;
            } else if let Some(stem) = entry.strip_suffix(".in") {
                self.test(stem, &arguments)?;
            } else if let Some(stem) = entry.strip_suffix(".ans") {
                tree.resolve(&format!("{stem}.in"))?;
            } else {
                // A broken link may have been meant as a group.
                tree.resolve(&entry)?;
            }
        }
        Ok(())
    }

    fn test(&mut self, stem: &str, inherited: &[String]) -> Result<()> {
        ensure!(self.tests.len() < MAX_TESTS, "{stem}.in exceeds the limit of {MAX_TESTS} tests");
        let (tree, file) = (self.contents.tree, format!("{stem}.yaml"));
        let checker_args = finish(self.contents.settings(&file)?, &file, inherited)?;
        self.tests.push(Test {
            name: short(stem).to_owned(),
            input: tree.resolve(&format!("{stem}.in"))?,
            answer: Some(tree.resolve(&format!("{stem}.ans"))?),
            case: v1::JobCase { checker_args, ..Default::default() },
        });
        Ok(())
    }
}

/// A path without `data/`.
fn short(path: &str) -> &str {
    path.split_once('/').map_or("", |(_, rest)| rest)
}

/// Reads the last settings of a test or a directory, and returns the arguments of its output validator.
fn finish(mut settings: Settings, file: &str, inherited: &[String]) -> Result<Vec<String>> {
    const FLAGS: &str = "output_validator_flags";
    ensure!(settings.words("args")?.is_none_or(|words| words.is_empty()), "{file}: args is not supported");
    let flags = if settings.is_mapping(FLAGS) {
        settings.mapping(FLAGS)?.words("flags")
    } else {
        settings.words(FLAGS)
    }?;
    let arguments = settings.words("output_validator_args")?.or(flags);
    settings.finish(DESCRIPTIVE);
    Ok(arguments.unwrap_or_else(|| inherited.to_vec()))
}
