//! Reads a package in the ICPC/Kattis format: `legacy`, `2025-09`, the drafts between them, and DOMjudge's variant.

mod contents;
mod data;
mod groups;
mod legacy;
mod settings;
mod submissions;
mod tolerance;

use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use sandkeeper_cli_base::output::note;
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_client::v1;

use self::contents::{Contents, language};
use self::legacy::Changes;
use self::settings::{Settings, number, one_of};
use super::warnings::warning;
use crate::grading::{Rules, Scale};
use crate::problem::{DerivedTime, Jury, Limits, MAX_LANGUAGES, Problem};
use crate::source::{HEADER_EXTENSIONS, Source};
use crate::tree::{Tree, base_name, extension};

pub const DESCRIPTOR: &str = "problem.yaml";
const DOMJUDGE: &str = "domjudge-problem.ini";
/// The defaults that the format calls typical. A validator gets less, because a job reserves its memory in addition.
const DEFAULT_MEMORY: u64 = 2 << 30;
const VALIDATOR_MEMORY: u64 = 1 << 30;
const VALIDATOR_TIME: Duration = Duration::from_secs(60);
/// The C++ standard with which problemtools compiles.
const CPP_STANDARD: u8 = 23;
const MIN_OUTPUT: u64 = 8 << 20;
const MAX_OUTPUT: u64 = 1 << 30;

pub fn read(tree: &Tree) -> Result<Problem> {
    let mut settings = Settings::parse(tree, DESCRIPTOR, &tree.text(DESCRIPTOR)?)?;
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
    let is_scored = is("scoring") || is("score");
    ensure!(!tree.has("static_validator"), "static_validator is not supported");
    let contents = Contents::new(tree, settings.mapping("constants")?)?;
    let mut limits = settings.mapping("limits")?;

    let languages = settings.words("languages")?.unwrap_or_default();
    let mut problem = Problem {
        limits: read_limits(&mut limits, is_legacy)?,
        merges_copies: true,
        prefers_pypy: true,
        cpp_standard: Some(CPP_STANDARD),
        languages: languages.iter().filter(|code| *code != "all").map(|code| language(code)).collect(),
        ..Problem::default()
    };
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
    let scale = Scale { is_scored, has_custom_scores: is("score"), minimizes: false };
    read_tests(&contents, &mut settings, scale, is_legacy, &mut problem)?;
    add_validator_flags(&mut settings, &mut problem)?;

    // Without a declared limit, a solution may print twice the largest answer.
    let answers = problem.tests.iter().filter_map(|test| Some(test.answer.as_ref()?.metadata().ok()?.len()));
    let enough = answers.max().unwrap_or(0).saturating_mul(2).clamp(MIN_OUTPUT, MAX_OUTPUT);
    problem.task.max_output = limits.value("output", mebibytes)?.unwrap_or(enough);
    // Only the newer formats count standard error as output.
    problem.task.unlimited_stderr = is_legacy;
    problem.solutions = submissions::read(&contents, !version.starts_with("2025"))?;
    problem.included = read_included(&contents, is_legacy)?;

    limits.finish("time_safety_margin validation_output");
    settings.finish(
        "name uuid version author credits source source_url license rights_owner embargo_until keywords \
         allow_file_writing",
    );
    if tree.has("input_validators") || tree.has("input_format_validators") {
        note("The package's input validators are not run.");
    }
    Ok(problem)
}

/// Reads the tests, and how they are scored.
fn read_tests(
    contents: &Contents<'_>,
    settings: &mut Settings,
    mut scale: Scale,
    is_legacy: bool,
    problem: &mut Problem,
) -> Result<()> {
    let mut grading = settings.mapping(if settings.has("grading") { "grading" } else { "scoring" })?;
    scale.minimizes = grading.value("objective", one_of("max min"))?.is_some_and(|word| word == "min");
    let has_overrides = legacy::KEYS.into_iter().any(|key| grading.has(key));
    let overrides = Changes::from_problem(&mut grading)?;
    grading.finish("show_test_data_groups");
    let data = data::read(contents, &overrides, is_legacy && scale.is_scored)?;
    problem.tests = data.tests;

    let has_rules = data.legacy.values().any(|rules| *rules != Rules::default());
    if !(is_legacy || has_overrides || data.has_legacy_keys) && scale.is_scored {
        ensure!(!scale.minimizes, "{DESCRIPTOR}: the objective min is supported only in the legacy format");
        problem.task.groups = groups::assign(&data.current, &mut problem.tests)?;
    } else if scale.is_scored || has_rules {
        if let Some((name, _)) = data.current.iter().find(|(_, scoring)| scale.is_scored && scoring.is_set())
        {
            bail!(
                "data/{name} is scored as in the format 2025-09, but the package is graded as a legacy one; set \
                 problem_format_version, and remove the keys {}",
                legacy::KEYS.join(", ")
            );
        }
        if data.legacy.values().any(|rules| rules.has_custom_grader) {
            problem.grader = Some(read_grader(contents)?);
        }
        let validator = problem.checker.as_mut().or(problem.interactor.as_mut());
        if let Some(Jury { program, .. }) = validator.filter(|_| scale.is_scored) {
            // The drafts let every validator score a test. A job gives a test 1 if it does not.
            let scores_one =
                data.legacy.values().all(|rules| (rules.accept_score - 1.0).abs() < f64::EPSILON);
            let may_score = !is_legacy && scores_one;
            program.writes_score = (!may_score).then_some(scale.has_custom_scores);
            scale.has_custom_scores |= may_score;
        }
        let grading = legacy::grading(scale, &data.legacy, &problem.tests);
        if scale.is_scored {
            problem.task.groups = legacy::job_groups(&grading, &mut problem.tests);
        }
        problem.grading = Some(grading);
    }
    Ok(())
}

fn read_grader(contents: &Contents<'_>) -> Result<Jury> {
    match &contents.tree.children("graders")?[..] {
        [only] => Ok(Jury { source: contents.program(only)?, program: v1::JobProgram::default() }),
        [] => bail!("a directory has `grading: custom`, but graders is missing or empty"),
        several => bail!("several graders are not supported: {:.200}", several.join(", ")),
    }
}

/// Every test gets the problem's flags before its own.
fn add_validator_flags(settings: &mut Settings, problem: &mut Problem) -> Result<()> {
    let mut flags = settings.words("validator_flags")?.unwrap_or_default();
    // The format has this key only for directories, but Google's archive has it here.
    let misplaced = settings.words("output_validator_flags")?.unwrap_or_default();
    let is_tolerance = problem.task.comparison() == v1::Comparison::Icpc
        && matches!(&misplaced[..], [flag, _] if flag == "float_tolerance");
    if !is_tolerance || tolerance::is_needed(&problem.tests)? {
        flags.extend(misplaced);
    } else {
        note("No answer has a fraction, so the package's output_validator_flags do not apply.");
    }
    for test in &mut problem.tests {
        test.case.checker_args.splice(..0, flags.iter().cloned());
    }
    Ok(())
}

/// In a legacy package, every language gets the default files too.
fn read_included(contents: &Contents<'_>, is_legacy: bool) -> Result<Vec<Source>> {
    const DEFAULT: &str = "include/default";
    let directories = contents.tree.children("include")?;
    ensure!(directories.len() <= MAX_LANGUAGES, "include exceeds the limit of {MAX_LANGUAGES} languages");
    let default = contents.tree.has(DEFAULT).then(|| contents.program(DEFAULT)).transpose()?;
    let mut included = Vec::new();
    for name in directories.iter().filter(|name| *name != DEFAULT) {
        let mut source = default.clone().filter(|_| is_legacy).unwrap_or_default();
        contents.tree.charge_settings(name, source.files.iter().map(|file| file.path.len()).sum())?;
        source.include(&contents.program(name)?);
        included.push(Source { language: Some(language(base_name(name))), ..source });
    }
    included.extend(default.map(|source| Source { language: None, ..source }));
    Ok(included)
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
        memory: limits.value("memory", mebibytes)?.or(Some(DEFAULT_MEMORY)),
        compile_time: limits.value("compilation_time", seconds)?,
        compile_memory: limits.value("compilation_memory", mebibytes)?,
        code: limits.value("code", number)?.map(|kibibytes| (kibibytes * 1024.0) as u64),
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
    let text = tree.text(DOMJUDGE)?;
    let mut limit = None;
    let mut is_quoted = false;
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
        let key = key.trim();
        let value = value.split([';', '#']).next().unwrap_or_default().trim().trim_matches(['"', '\'']);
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

fn seconds(text: &str) -> Result<Duration, ParseError> {
    let seconds = text.parse().ok().filter(|seconds| (0.001..=3600.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or_else(|| format!("expected 0.001 to 3600 seconds, found `{text:.60}`").into())
}

fn mebibytes(text: &str) -> Result<u64, ParseError> {
    let count = text.parse::<f64>().ok().filter(|count| (1.0..=1e6).contains(count));
    count
        .map(|count| (count * 1024.0 * 1024.0) as u64)
        .ok_or_else(|| format!("expected a number of MiB, found `{text}`").into())
}
