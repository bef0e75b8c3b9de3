//! Reads what the flags name, and builds a job for each solution. Everything here blocks.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use sandkeeper_cli_base::human;
use sandkeeper_client::v1;
use sandkeeper_image_format::archive::SavedBlob;
use sandkeeper_problems::expectation::{ACCEPTED, Expectation, Rule};
use sandkeeper_problems::grading::Grading;
use sandkeeper_problems::package;
use sandkeeper_problems::problem::{DerivedTime, Jury, Problem, Solution};
use sandkeeper_problems::source::{PYTHON, Source};
use sandkeeper_templates::languages::{Language, Languages};

use super::args::JudgeArgs;
use super::language::{Arranged, PYPY, arrange, language_of};
use super::{data, directory};

const DEFAULT_CPU_TIME: Duration = Duration::from_secs(2);
pub const DEFAULT_MEMORY: u64 = 256 << 20;
const COMPILER_MEMORY: u64 = 512 << 20;
/// Each solution gets the included files. This bounds their names and records for all solutions together.
const MAX_INCLUDED_BYTES: usize = 32 << 20;

/// Everything that the jobs of one command need.
pub struct Plan {
    /// The name of each case.
    pub tests: Vec<String>,
    pub blobs: BTreeMap<String, SavedBlob>,
    pub sandbox: v1::CreateSandboxRequest,
    /// What all jobs share.
    pub task: v1::JobTask,
    pub time: TimeLimit,
    pub entries: Vec<Entry>,
    pub grading: Option<Grading>,
    pub grader: Option<v1::JobProgram>,
    /// An empty program for PyPy, if a solution depends on whether that runs.
    pub pypy_probe: Option<v1::JobProgram>,
}

#[derive(Clone, Copy)]
pub enum TimeLimit {
    Fixed(Duration),
    Derived(DerivedTime),
}

/// One solution.
pub struct Entry {
    pub name: String,
    pub expected: Expectation,
    /// Its files and commands, or why it cannot run.
    pub program: Result<v1::JobProgram, ProgramError>,
    /// Replaces a program for PyPy if the image lacks that.
    pub with_cpython: Option<v1::JobProgram>,
    /// It runs with CPython, although its judge would use PyPy.
    pub lacks_pypy: bool,
    /// Otherwise it serves only to derive the time limit.
    pub is_shown: bool,
}

/// Why a package's solution cannot run.
pub struct ProgramError(pub String);

/// The ways to run a solution.
struct Programs {
    preferred: v1::JobProgram,
    with_cpython: Option<v1::JobProgram>,
}

impl Entry {
    fn new(
        source: Source,
        expected: Expectation,
        mut programs: Result<Programs, ProgramError>,
        is_shown: bool,
    ) -> Self {
        Self {
            name: source.name,
            expected,
            with_cpython: programs.as_mut().ok().and_then(|programs| programs.with_cpython.take()),
            program: programs.map(|programs| programs.preferred),
            lacks_pypy: false,
            is_shown,
        }
    }
}

pub fn load(args: &JudgeArgs) -> Result<Plan> {
    let languages = args.languages_file.as_deref().map(Languages::with_file).transpose();
    let languages = languages.map_err(anyhow::Error::msg)?.unwrap_or_default();
    let given =
        args.solutions.iter().map(|path| given(args, path, &languages)).collect::<Result<Vec<_>>>()?;
    let scratch = tempfile::tempdir().context("cannot create a temporary directory; set TMPDIR")?;
    let mut problem = match &args.problem {
        Some(path) => package::read(path, scratch.path())?,
        None => directory::read(args, &languages)?,
    };
    let own = std::mem::take(&mut problem.solutions);
    let limits = &args.limits;
    let memory = limits.memory_limit.or(problem.limits.memory).unwrap_or(DEFAULT_MEMORY);
    // Whoever has redefined Python gets that definition.
    let pypy = languages.get(PYPY).filter(|_| languages.get(PYTHON) == Languages::builtin().get(PYTHON));
    let builder = Builder { args, languages: &languages, pypy, problem: &problem, memory };
    let included =
        |source: &Source| source.files.iter().map(|file| size_of_val(file) + file.path.len()).sum();
    ensure!(
        problem.included.iter().map(included).max().unwrap_or(0) * own.len() <= MAX_INCLUDED_BYTES,
        "the lists of included files exceed the limit of {} MiB for all solutions",
        MAX_INCLUDED_BYTES >> 20
    );
    let is_graded = problem.grading.is_some();
    let mut entries = Vec::new();
    // A package's solution that cannot run is only skipped. For one that the user has named, that is an error.
    for Solution { mut source, expected } in own {
        source.cpp_standard = source.cpp_standard.or(problem.cpp_standard);
        let programs = match language_of(&source, &languages) {
            Ok(_) => builder.programs(&source, &[]).map_err(|error| ProgramError(format!("{error:#}"))),
            Err(_) => Err(ProgramError("its language is not supported, or is ambiguous".to_owned())),
        };
        entries.push(Entry::new(source, Expectation { is_graded, ..expected }, programs, given.is_empty()));
    }
    for mut source in given {
        source.prefers_pypy = problem.prefers_pypy && args.language.is_none();
        source.cpp_standard = problem.cpp_standard;
        let programs = builder.programs(&source, &args.compiler_option)?;
        let accepted = Expectation::new("accepted", Some(Rule::new(ACCEPTED, ACCEPTED)));
        let expected = Expectation { sets_time: Some(false), is_graded, ..accepted };
        entries.push(Entry::new(source, expected, Ok(programs), true));
    }
    ensure!(
        entries.iter().any(|entry| entry.program.is_ok()),
        "the package has no solution in a supported language; name one, or pass --languages-file"
    );
    let time = match (limits.cpu_time_limit.or(problem.limits.cpu_time), problem.limits.derived_time) {
        (None, Some(derived)) => TimeLimit::Derived(derived),
        (fixed, _) => TimeLimit::Fixed(fixed.unwrap_or(DEFAULT_CPU_TIME)),
    };
    let task = builder.task()?;
    let grader = problem.grader.as_ref().map(|grader| builder.jury(grader)).transpose()?;
    let tests: Vec<_> = problem.tests.iter().map(|test| test.name.clone()).collect();
    let is_run = |entry: &&Entry| {
        let is_timed = entry.expected.bounds_time() || !entry.expected.timed_tests(&tests).is_empty();
        entry.is_shown || (matches!(time, TimeLimit::Derived(_)) && is_timed)
    };
    let needs_pypy = entries.iter().filter(is_run).any(|entry| entry.with_cpython.is_some());
    let data::TestData { cases, blobs } = data::load(&problem, !args.binary)?;
    Ok(Plan {
        tests,
        blobs,
        sandbox: sandbox(args, memory),
        task: v1::JobTask { cases, ..task },
        time,
        entries,
        grading: problem.grading,
        grader,
        pypy_probe: pypy.filter(|_| needs_pypy).map(pypy_probe),
    })
}

fn given(args: &JudgeArgs, path: &Path, languages: &Languages) -> Result<Source> {
    let source =
        Source { language: args.language.clone(), main_file: args.main_file.clone(), ..Source::read(path)? };
    language_of(&source, languages)?;
    Ok(source)
}

/// The built-in C++ reads its standard from a variable, so that it can still fall back to older ones.
fn compile_command(language: &Language, cpp_standard: Option<u8>, options: &[String]) -> Option<Vec<String>> {
    let command = language.compile_command(options)?;
    let Some(year) = cpp_standard.filter(|_| language.name == "cpp") else { return Some(command) };
    Some([vec!["env".to_owned(), format!("CXX_STANDARD={year}")], command].concat())
}

fn pypy_probe(pypy: &Language) -> v1::JobProgram {
    v1::JobProgram {
        command: pypy.run_command(DEFAULT_MEMORY, &[]),
        files: vec![v1::JobFile { path: pypy.source_file.clone(), ..Default::default() }],
        ..Default::default()
    }
}

pub fn resources(memory: u64) -> v1::Resources {
    v1::Resources { cpu_millis: None, memory_bytes: Some(i64::try_from(memory).unwrap_or(i64::MAX)) }
}

/// Where the jobs run.
fn sandbox(args: &JudgeArgs, memory: u64) -> v1::CreateSandboxRequest {
    let mut sandbox = v1::CreateSandboxRequest { resources: Some(resources(memory)), ..Default::default() };
    if let Some(image) = &args.image {
        sandbox.image.clone_from(image);
        sandbox.set_network(v1::NetworkMode::None);
    } else {
        sandbox.template_namespace.clone_from(&args.template.namespace);
        sandbox.template.clone_from(&args.template.name);
    }
    sandbox
}

/// Flags take precedence over a package's limits.
struct Builder<'a> {
    args: &'a JudgeArgs,
    languages: &'a Languages,
    /// Runs the solutions that prefer it.
    pypy: Option<&'a Language>,
    problem: &'a Problem,
    memory: u64,
}

impl Builder<'_> {
    /// The task without a solution, cases and a limit on CPU time.
    fn task(&self) -> Result<v1::JobTask> {
        let limits = &self.args.limits;
        let Problem { task, checker, interactor, .. } = self.problem;
        Ok(v1::JobTask {
            time_limit: limits
                .time_limit
                .map(TryInto::try_into)
                .transpose()
                .context("invalid --time-limit")?,
            stack_limit: limits.stack_limit.unwrap_or(0),
            process_limit: limits.process_limit.unwrap_or(0),
            file_size_limit: limits.file_size_limit.unwrap_or(0),
            max_output: limits.max_output.unwrap_or(task.max_output),
            pin_cpu: !limits.no_pin_cpu,
            stop_on_failure: self.args.stop_on_failure,
            checker: checker.as_ref().map(|jury| self.jury(jury)).transpose()?.map(Box::new),
            interactor: interactor.as_ref().map(|jury| self.jury(jury)).transpose()?.map(Box::new),
            ..task.clone()
        })
    }

    fn compile(&self, command: Vec<String>) -> v1::JobCompile {
        let limits = &self.problem.limits;
        // The job reserves the solution's memory anyway.
        let default = if self.args.problem.is_some() { self.memory.max(COMPILER_MEMORY) } else { 0 };
        v1::JobCompile {
            command,
            memory_limit: self.args.limits.compile_memory_limit.or(limits.compile_memory).unwrap_or(default),
            time_limit: limits.compile_time.and_then(|time| time.try_into().ok()),
        }
    }

    /// The language whose extensions and included files `language` shares.
    fn family<'b>(&'b self, language: &'b Language) -> &'b Language {
        self.languages.get(PYTHON).filter(|_| language.name == PYPY).unwrap_or(language)
    }

    fn programs(&self, source: &Source, options: &[String]) -> Result<Programs> {
        let language = language_of(source, self.languages)?;
        let permitted = &self.problem.languages;
        ensure!(
            permitted.is_empty() || permitted.contains(&self.family(language).name),
            "{} is in {}, but the package permits only {}",
            source.name,
            language.name,
            permitted.join(", ")
        );
        let size: usize = source.files.iter().map(|file| file.content.len()).sum();
        if let Some(limit) = self.problem.limits.code.filter(|limit| size as u64 > *limit) {
            bail!("{} exceeds the package's limit of {} for code", source.name, human::bytes(limit));
        }
        let usual = self.solution(source, language, options)?;
        match self.pypy.filter(|_| source.prefers_pypy && language.name == PYTHON) {
            Some(pypy) => {
                Ok(Programs { preferred: self.solution(source, pypy, options)?, with_cpython: Some(usual) })
            }
            None => Ok(Programs { preferred: usual, with_cpython: None }),
        }
    }

    fn solution(&self, source: &Source, language: &Language, options: &[String]) -> Result<v1::JobProgram> {
        let family = self.family(language);
        let all = &self.problem.included;
        let is_own = |other: &&Source| {
            let own = other.language.as_ref().and_then(|_| language_of(other, self.languages).ok());
            own.is_some_and(|own| self.family(own) == family)
        };
        let included = all.iter().find(is_own).or_else(|| all.iter().find(|other| other.language.is_none()));
        let mut language = language.clone();
        if language.extensions.is_empty() {
            language.extensions.clone_from(&family.extensions);
        }
        let Arranged { files, language } = arrange(source.clone(), &language, included)?;
        let compile = compile_command(&language, source.cpp_standard, options);
        ensure!(
            compile.is_some() || options.is_empty(),
            "{} has no compiler; remove --compiler-option",
            language.name
        );
        Ok(v1::JobProgram {
            command: language.run_command(self.memory, &[]),
            compile: compile.or_else(|| language.check_command()).map(|command| self.compile(command)),
            files,
            ..Default::default()
        })
    }

    fn jury(&self, Jury { source, program }: &Jury) -> Result<v1::JobProgram> {
        let of_package = Some(program.memory_limit).filter(|bytes| *bytes > 0);
        let memory_limit = self.args.limits.checker_memory_limit.or(of_package).unwrap_or(DEFAULT_MEMORY);
        let (files, compile, command) = if source.is_directory && (source.has("build") || source.has("run")) {
            // Archives often lose the permission to execute.
            let files = source.files.iter().map(|file| v1::JobFile { executable: true, ..file.clone() });
            (
                files.collect(),
                source.has("build").then(|| vec!["./build".to_owned()]),
                vec!["./run".to_owned()],
            )
        } else {
            let Arranged { files, language } =
                arrange(source.clone(), language_of(source, self.languages)?, None)?;
            (
                files,
                compile_command(&language, source.cpp_standard.or(self.problem.cpp_standard), &[]),
                language.run_command(memory_limit, &[]),
            )
        };
        let compile = compile.map(|command| v1::JobCompile { time_limit: None, ..self.compile(command) });
        Ok(v1::JobProgram { command, files, compile, memory_limit, ..program.clone() })
    }
}
