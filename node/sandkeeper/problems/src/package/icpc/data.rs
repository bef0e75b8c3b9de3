//! Reads the tests in `data`, and the settings of their directories.

use anyhow::{Result, ensure};
use sandkeeper_client::v1;

use super::contents::Contents;
use super::groups::{self, Scoring};
use super::legacy::{self, Changes};
use super::settings::Settings;
use crate::grading::Rules;
use crate::package::warnings::warning;
use crate::problem::{MAX_LINKED_TESTS, MAX_TESTS, Test};
use crate::tree::{base_name, extension};

/// The keys of a test or a directory on which judging does not depend.
const DESCRIPTIVE_KEYS: &str = "input_validator_flags input_validator_args input_visualizer_args output_visualizer_args \
    full_feedback hint description";
/// These directories in `data` test the validators.
const VALIDATOR_DIR_PREFIXES: [&str; 3] = ["invalid_", "valid_output", "bad"];
const MAX_DIRECTORIES: usize = 4 * MAX_TESTS;

#[derive(Default)]
pub struct Data {
    pub tests: Vec<Test>,
    pub current: groups::Directories,
    pub legacy: legacy::Directories,
    /// Some directory has a key of the legacy format's grading.
    pub has_legacy_keys: bool,
}

/// `overrides` take precedence over the rules of each directory. `has_legacy_scores` selects the files and the order of
/// problemtools, on which scores depend.
pub fn read(contents: &Contents<'_>, overrides: &Changes, has_legacy_scores: bool) -> Result<Data> {
    let mut reader = Reader { contents, overrides, has_legacy_scores, data: Data::default() };
    reader.directory("data", &Rules::default(), &[])?;
    ensure!(!reader.data.tests.is_empty(), "data/sample and data/secret have no file NAME.in");
    Ok(reader.data)
}

struct Reader<'a> {
    contents: &'a Contents<'a>,
    overrides: &'a Changes,
    has_legacy_scores: bool,
    data: Data,
}

impl Reader<'_> {
    fn directory(&mut self, path: &str, outer: &Rules, inherited: &[String]) -> Result<()> {
        ensure!(
            self.data.legacy.len() < MAX_DIRECTORIES,
            "{path} exceeds the limit of {MAX_DIRECTORIES} directories"
        );
        let tree = self.contents.tree;
        let name = path_in_data(path);
        let [newer, older] = ["test_group", "testdata"].map(|stem| format!("{path}/{stem}.yaml"));
        let is_older = !tree.has(&newer) || (self.has_legacy_scores && tree.has(&older));
        let file = if is_older { older } else { newer };
        let mut settings = self.contents.settings(&file)?;
        self.data.has_legacy_keys |= legacy::KEYS.into_iter().any(|key| settings.has(key));
        let changes = Changes::from_directory(&mut settings)?;
        let rules = self.overrides.over(&changes.over(outer));
        changes.check_flags(&rules, name, &file);
        self.data.legacy.insert(name.to_owned(), rules.clone());
        self.data.current.insert(name.to_owned(), Scoring::read(&mut settings, tree.has(&file))?);
        let arguments = finish(settings, inherited)?;

        let mut entries = tree.children(path)?;
        // Google's archive splits its largest tests.
        for whole in entries.iter().filter_map(|entry| entry.strip_suffix(".part00")) {
            let is_test = ["in", "ans"].contains(&extension(whole));
            ensure!(!is_test || tree.has(whole), "{whole} is split into parts; join them");
        }
        let suffix = if self.has_legacy_scores { ".ans" } else { "" };
        entries.sort_by_cached_key(|entry| {
            entry.strip_suffix(".in").map_or_else(|| entry.clone(), |stem| [stem, suffix].concat())
        });
        for entry in entries {
            let base = base_name(&entry);
            let is_directory = tree.is_directory(&entry);
            ensure!(extension(base) != "files", "{entry}: files for a single test are not supported");
            if name.is_empty() && !["sample", "secret"].contains(&base) {
                if (is_directory || extension(base) == "in")
                    && !VALIDATOR_DIR_PREFIXES.iter().any(|own| base.starts_with(own))
                {
                    warning(&format!("{entry} is outside data/sample and data/secret, and is not judged"));
                }
            } else if is_directory {
                self.directory(&entry, &rules, &arguments)?;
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
        ensure!(
            self.data.tests.len() < MAX_LINKED_TESTS,
            "{stem}.in exceeds the limit of {MAX_LINKED_TESTS} tests with their links"
        );
        let tree = self.contents.tree;
        let checker_args = finish(self.contents.settings(&format!("{stem}.yaml"))?, inherited)?;
        self.data.tests.push(Test {
            name: path_in_data(stem).to_owned(),
            input: tree.resolve(&format!("{stem}.in"))?,
            answer: Some(tree.resolve(&format!("{stem}.ans"))?),
            case: v1::JobCase { checker_args, ..Default::default() },
        });
        Ok(())
    }
}

/// A path without `data/`.
fn path_in_data(path: &str) -> &str {
    path.split_once('/').map_or("", |(_, rest)| rest)
}

/// Reads the last settings of a test or a directory, and returns the arguments of its output validator.
fn finish(mut settings: Settings, inherited: &[String]) -> Result<Vec<String>> {
    const FLAGS: &str = "output_validator_flags";
    let has_arguments = settings.words("args")?.is_some_and(|words| !words.is_empty());
    ensure!(!has_arguments, "{}: args is not supported", settings.file);
    ensure!(
        !settings.has("static_validation_score"),
        "{}: static_validation_score is not supported",
        settings.file
    );
    let flags = if settings.is_mapping(FLAGS) {
        settings.mapping(FLAGS)?.words("flags")
    } else {
        settings.words(FLAGS)
    }?;
    let arguments = settings.words("output_validator_args")?.or(flags);
    settings.finish(DESCRIPTIVE_KEYS);
    Ok(arguments.unwrap_or_else(|| inherited.to_vec()))
}
