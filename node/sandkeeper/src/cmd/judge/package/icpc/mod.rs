//! Reads a package in the ICPC/Kattis format: `legacy`, `2025-09`, the drafts between them, and DOMjudge's variant.

mod contents;
mod data;
mod groups;
mod settings;
mod submissions;

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use sandkeeper_client::v1;

use self::contents::{Contents, language};
use self::groups::Scoring;
use self::settings::{Settings, number};
use crate::cmd::judge::problem::{DerivedTime, Jury, Limits, Problem};
use crate::cmd::judge::source::{HEADER_EXTENSIONS, Source};
use crate::cmd::judge::tree::{Tree, base_name, extension};
use crate::output::{note, warning};
use crate::parse;

pub const DESCRIPTOR: &str = "problem.yaml";
const DOMJUDGE: &str = "domjudge-problem.ini";
/// The defaults that the format calls typical. A validator gets less, because a job reserves its memory in addition.
const MEMORY: u64 = 2 << 30;
const VALIDATOR_MEMORY: u64 = 1 << 30;
const VALIDATOR_TIME: Duration = Duration::from_secs(60);
const OUTPUT: u64 = 8 << 20;
const MAX_OUTPUT: u64 = 1 << 30;

pub fn read(tree: &Tree) -> Result<Problem> {
    let mut settings = Settings::parse(DESCRIPTOR, &tree.text(DESCRIPTOR)?)?;
    let versions = one_of("legacy legacy-icpc draft 2023-07-draft 2023-07 2025-09-draft 2025-09");
    let version = settings.value("problem_format_version", versions)?.unwrap_or_else(|| "legacy".to_owned());
    let is_legacy = version.starts_with("legacy");
    let mut kinds =
        settings.list("type", one_of("pass-fail scoring interactive multi-pass"))?.unwrap_or_default();
    kinds.extend(
        settings
            .list("validation", one_of("default custom interactive score multi-pass"))?
            .unwrap_or_default(),
    );
    let is = |kind: &str| kinds.iter().any(|own| own == kind);
    let (contents, mut limits) =
        (Contents::new(tree, settings.mapping("constants")?)?, settings.mapping("limits")?);

    let mut problem = Problem { limits: read_limits(&mut limits, is_legacy)?, ..Problem::default() };
    let passes = limits.value("validation_passes", parse::number)?.unwrap_or(2);
    let program = v1::JobProgram {
        style: v1::CheckerStyle::Icpc.into(),
        time_limit: Some(limits.value("validation_time", seconds)?.unwrap_or(VALIDATOR_TIME).try_into()?),
        memory_limit: limits.value("validation_memory", mebibytes)?.unwrap_or(VALIDATOR_MEMORY),
        max_passes: if is("multi-pass") { passes } else { 0 },
        ..Default::default()
    };
    let needs_validator = ["custom", "interactive", "multi-pass"].into_iter().any(is);
    let validator = find_validator(tree, needs_validator, is_legacy)?;
    problem.limits.cpu_time = read_domjudge(tree, validator.is_some())?.or(problem.limits.cpu_time);
    match validator.map(|name| contents.program(&name)).transpose()? {
        Some(source) if is("interactive") => problem.interactor = Some(Jury { source, program }),
        Some(source) => problem.checker = Some(Jury { source, program }),
        None => problem.task.set_comparison(v1::Comparison::Icpc),
    }

    let flags = settings.words("validator_flags")?.unwrap_or_default();
    let scoring =
        (is("scoring") || is("score")).then_some(Scoring { is_legacy, has_custom_scores: is("score") });
    (problem.tests, problem.task.groups) = data::read(&contents, &flags, scoring)?;
    let answers = problem.tests.iter().filter_map(|test| Some(test.answer.as_ref()?.metadata().ok()?.len()));
    let enough = answers.max().unwrap_or(0).saturating_mul(2).clamp(OUTPUT, MAX_OUTPUT);
    problem.task.max_output = limits.value("output", mebibytes)?.unwrap_or(enough);
    problem.solutions = submissions::read(&contents, !version.starts_with("2025"))?;
    for name in tree.children("include")? {
        let language = Some(base_name(&name)).filter(|code| *code != "default").map(language);
        problem.included.push(Source { language, ..contents.program(&name)? });
    }

    limits.finish("time_safety_margin validation_output");
    for key in ["grading", "scoring"] {
        let mut grading = settings.mapping(key)?;
        if grading.text("objective")?.is_some_and(|objective| objective != "max") {
            warning(&format!("{DESCRIPTOR}: the objective min is not supported, so a failed test scores 0"));
        }
        grading.finish("show_test_data_groups");
    }
    settings.finish(
        "name uuid version author credits source source_url license rights_owner embargo_until keywords \
         allow_file_writing",
    );
    if is("score") {
        warning(
            "with custom scores, range is not checked, and a test without score.txt scores 1, not its accept_score",
        );
    }
    if tree.has("static_validator") {
        warning("static_validator is not supported, and is not run");
    }
    if tree.has("input_validators") || tree.has("input_format_validators") {
        note("The package's input validators are not run.");
    }
    Ok(problem)
}

fn read_limits(limits: &mut Settings, is_legacy: bool) -> Result<Limits> {
    let mut multipliers = limits.mapping("time_multipliers")?;
    let factor = multipliers.value("ac_to_time_limit", number)?.or(limits.value("time_multiplier", number)?);
    multipliers.finish("time_limit_to_tle");
    Ok(Limits {
        cpu_time: limits.value("time_limit", seconds)?,
        derived_time: Some(DerivedTime {
            factor: factor.unwrap_or(if is_legacy { 5.0 } else { 2.0 }),
            resolution: limits.value("time_resolution", seconds)?.unwrap_or(Duration::from_secs(1)),
        }),
        memory: limits.value("memory", mebibytes)?.or(Some(MEMORY)),
        compile_time: limits.value("compilation_time", seconds)?,
        compile_memory: limits.value("compilation_memory", mebibytes)?,
    })
}

/// The name of the output validator, unless the default one applies.
fn find_validator(tree: &Tree, is_needed: bool, is_legacy: bool) -> Result<Option<String>> {
    let directory = if tree.has("output_validator") { "output_validator" } else { "output_validators" };
    let entries = tree.children(directory)?;
    // DOMjudge also takes the files of one program directly in `output_validators`.
    let is_part = |name: &String| {
        HEADER_EXTENSIONS.contains(&extension(name)) || ["build", "run"].contains(&base_name(name))
    };
    match &entries[..] {
        [] if is_needed => {
            bail!("{DESCRIPTOR} asks for an output validator, but {directory} is missing or empty")
        }
        [] => Ok(None),
        _ if is_legacy && !is_needed && directory != "output_validator" => {
            warning(&format!("{directory} is not used, because {DESCRIPTOR} lacks `validation: custom`"));
            Ok(None)
        }
        [only] if !is_part(only) => Ok(Some(only.clone())),
        _ if directory == "output_validator" || entries.iter().any(is_part) => Ok(Some(directory.to_owned())),
        _ => bail!("several output validators are not supported: {}", entries.join(", ")),
    }
}

/// The time limit in DOMjudge's files.
fn read_domjudge(tree: &Tree, has_validator: bool) -> Result<Option<Duration>> {
    let (text, mut limit, mut is_quoted) = (tree.text(DOMJUDGE)?, None, false);
    for line in text.split(['\n', '\r']).map(str::trim) {
        if !is_quoted && (line.is_empty() || line.starts_with([';', '#', '['])) {
            continue;
        }
        // A value in double quotes may have several lines.
        let continues = is_quoted;
        is_quoted ^= line.matches('"').count() % 2 == 1;
        if continues {
            continue;
        }
        let (key, value) =
            line.split_once('=').ok_or_else(|| anyhow!("{DOMJUDGE}: `{line:.60}` has no `=`"))?;
        let (key, value) =
            (key.trim(), value.split([';', '#']).next().unwrap_or_default().trim().trim_matches(['"', '\'']));
        match key {
            "timelimit" => {
                limit = Some(seconds(value).map_err(|error| anyhow!("{DOMJUDGE}: timelimit: {error}"))?)
            }
            "special_run" | "special_compare" => ensure!(
                value.is_empty() || has_validator,
                "{DOMJUDGE}: {key} names a program on a DOMjudge server; add it to the package as an output validator"
            ),
            "name" | "probid" | "short-name" | "externalid" | "color" | "points" | "allow_submit"
            | "allow_judge" => {}
            _ => warning(&format!("{DOMJUDGE}: {key} is not supported, and has no effect")),
        }
    }
    ensure!(!is_quoted, "{DOMJUDGE}: a quote is not closed");
    match tree.text(".timelimit")?.trim() {
        "" => Ok(limit),
        text => seconds(text).map(Some).map_err(|error| anyhow!(".timelimit: {error}")),
    }
}

fn one_of(known: &'static str) -> impl Fn(&str) -> Result<String, String> {
    move |word| {
        let found = known.split(' ').find(|own| *own == word).map(str::to_owned);
        found.ok_or_else(|| format!("`{word}` is not supported; use one of {}", known.replace(' ', ", ")))
    }
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds = text.parse().ok().filter(|seconds| (0.001..=3600.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or_else(|| format!("expected 0.001 to 3600 seconds, found `{text:.60}`"))
}

fn mebibytes(text: &str) -> Result<u64, String> {
    let count = text.parse::<f64>().ok().filter(|count| (1.0..=1e6).contains(count));
    count
        .map(|count| (count * 1024.0 * 1024.0) as u64)
        .ok_or_else(|| format!("expected a number of MiB, found `{text}`"))
}
