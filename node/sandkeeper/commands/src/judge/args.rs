//! The flags of `sandkeeper judge`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_client::v1;

/// Judge solutions against a problem package or a directory of tests
///
/// Each solution is compiled once and run on each test, in the template that `sandkeeper template install judge` builds.
/// The exit code is 0 only if the verdict is `accepted`. Without a solution, --problem judges the package's own, and the exit
/// code is 0 only if each gets its expected verdict. Flags override a package's limits. Ctrl-C deletes the jobs.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  sandkeeper judge solution.cpp --tests tests\n  \
    sandkeeper judge Solution.java --tests data --cpu-time-limit 1s --memory-limit 512MiB --stop-on-failure\n  \
    sandkeeper judge --problem sum.zip\n  \
    sandkeeper judge --problem problems/sum alice.cpp bob/\n  \
    sandkeeper judge sum.cpp --tests tests --group small=30 --group large=70\n  \
    sandkeeper judge area.py --tests tests --tolerance 1e-6 -o json\n  \
    sandkeeper judge guess.go --tests tests --interactor interactor.cpp --checker check.cpp")]
pub struct JudgeArgs {
    /// Source file of a solution, or a directory with its files
    #[arg(value_name = "SOLUTION", required_unless_present = "problem", value_parser = parse::path())]
    pub(super) solutions: Vec<PathBuf>,
    /// Directory with inputs and answers, such as 1.in and 1.ans, 01 and 01.a, or input1.txt and output1.txt
    #[arg(long, value_name = "DIR", required_unless_present = "problem", value_parser = parse::path())]
    pub(super) tests: Option<PathBuf>,
    /// Directory or zip archive of a problem package, in the format of ICPC, Kattis, DOMjudge or Polygon
    #[arg(long, value_name = "PATH", conflicts_with_all = ["tests", "Checking", "Scores"], value_parser = parse::path())]
    pub(super) problem: Option<PathBuf>,
    /// Send the tests unchanged, even if they have CRLF line breaks or a byte order mark
    #[arg(long)]
    pub(super) binary: bool,
    /// Skip the tests after the first that is not accepted
    #[arg(long)]
    pub(super) stop_on_failure: bool,
    /// Language of the solution: bash, c, cpp, go, java, javascript, pypy, python, rust or an added one [default: by extension]
    #[arg(long, value_name = "NAME", requires = "solutions")]
    pub(super) language: Option<String>,
    /// File that runs, in a solution of several files [default: the one named main]
    #[arg(long, value_name = "NAME", requires = "solutions")]
    pub(super) main_file: Option<String>,
    /// TOML file that adds or replaces languages
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub(super) languages_file: Option<PathBuf>,
    /// Additional argument for the solution's compiler (repeatable)
    #[arg(long, value_name = "ARG", allow_hyphen_values = true, requires = "solutions")]
    pub(super) compiler_option: Vec<String>,
    /// Template that has the compilers
    #[arg(long, value_name = "[NAMESPACE/]NAME", default_value = "judge", value_parser = parse::template)]
    pub(super) template: v1::TemplateRef,
    /// Image to use instead of a template
    #[arg(long, conflicts_with = "template", value_parser = NonEmptyStringValueParser::new())]
    pub(super) image: Option<String>,
    #[command(flatten)]
    pub(super) limits: Limits,
    #[command(flatten)]
    pub(super) checking: Checking,
    #[command(flatten)]
    pub(super) scoring: Scores,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Limits")]
pub(super) struct Limits {
    /// CPU time for each test [default: 2s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub cpu_time_limit: Option<Duration>,
    /// Wall-clock time for each test [default: 3 times the CPU time, plus 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub time_limit: Option<Duration>,
    /// Memory for each test, including the stack and written files [default: 256MiB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub memory_limit: Option<u64>,
    /// Stack size [default: the memory limit]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub stack_limit: Option<u64>,
    /// Processes and threads [default: 256]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub process_limit: Option<u32>,
    /// Size of each file that the solution writes
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub file_size_limit: Option<u64>,
    /// Standard output and error for each test [default: 128MiB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub max_output: Option<u64>,
    /// Memory of each compiler [default: 512MiB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub compile_memory_limit: Option<u64>,
    /// Memory of the checker and of the interactor [default: 256MiB]
    #[arg(long, value_name = "SIZE", value_parser = size)]
    pub checker_memory_limit: Option<u64>,
    /// Do not give each run a CPU of its own
    #[arg(long)]
    pub no_pin_cpu: bool,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Checking")]
pub(super) struct Checking {
    /// How an output is compared with its answer [default: tokens]
    #[arg(long, value_enum, value_name = "MODE", conflicts_with = "checker")]
    pub comparison: Option<Comparison>,
    /// Accept numbers whose absolute or relative error is at most this
    #[arg(long, value_name = "ERROR", conflicts_with = "checker", value_parser = parse::share)]
    pub tolerance: Option<f64>,
    /// Do not distinguish ASCII letters by their case
    #[arg(long, conflicts_with = "checker")]
    pub ignore_case: bool,
    /// Source file or directory of a checker. Header files beside a file are sent too
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub checker: Option<PathBuf>,
    /// Source file or directory of an interactor. Header files beside a file are sent too
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub interactor: Option<PathBuf>,
    /// Whose conventions the checker and the interactor follow [default: testlib]
    #[arg(long, value_enum, value_name = "STYLE")]
    pub checker_style: Option<CheckerStyle>,
    /// File that the solution reads instead of standard input
    #[arg(long, value_name = "NAME", conflicts_with = "interactor")]
    pub input_file: Option<String>,
    /// File that the solution writes instead of standard output
    #[arg(long, value_name = "NAME", conflicts_with = "interactor")]
    pub output_file: Option<String>,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Scoring")]
pub(super) struct Scores {
    /// Points of each test that is in no group
    #[arg(long, value_name = "POINTS", value_parser = points)]
    pub points: Option<f64>,
    /// Score the tests whose paths begin with PREFIX together (repeatable)
    #[arg(long, value_name = "PREFIX=POINTS", value_parser = group)]
    pub group: Vec<(String, f64)>,
    /// How a group's score follows from its tests [default: min]
    #[arg(long, value_enum, value_name = "MODE", requires = "group")]
    pub group_scoring: Option<GroupScoring>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum CheckerStyle {
    /// Takes INPUT OUTPUT ANSWER, and exits with 0 to accept
    Testlib,
    /// Takes INPUT ANSWER FEEDBACK_DIR, reads the output, and exits with 42 or 43
    Icpc,
    /// Takes INPUT ANSWER OUTPUT, and prints a number from 0 to 1
    Cms,
}

impl From<CheckerStyle> for v1::CheckerStyle {
    fn from(style: CheckerStyle) -> Self {
        match style {
            CheckerStyle::Testlib => Self::Testlib,
            CheckerStyle::Icpc => Self::Icpc,
            CheckerStyle::Cms => Self::Cms,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum GroupScoring {
    /// The worst test decides
    Min,
    /// Each test has an equal part of the points
    Sum,
}

impl From<GroupScoring> for v1::GroupScoring {
    fn from(scoring: GroupScoring) -> Self {
        match scoring {
            GroupScoring::Min => Self::Min,
            GroupScoring::Sum => Self::Sum,
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub(super) enum Comparison {
    /// The same words, with any white space between them
    Tokens,
    /// The same lines, except for trailing white space
    Lines,
    /// The same bytes
    Exact,
}

impl From<Comparison> for v1::Comparison {
    fn from(comparison: Comparison) -> Self {
        match comparison {
            Comparison::Tokens => Self::Tokens,
            Comparison::Lines => Self::Lines,
            Comparison::Exact => Self::Exact,
        }
    }
}

/// The API reads a limit of 0 as the default, so 0 is rejected here.
fn size(text: &str) -> Result<u64, ParseError> {
    Some(parse::size(text)?).filter(|size| *size > 0).ok_or_else(|| "the limit must be above 0".into())
}

fn points(text: &str) -> Result<f64, ParseError> {
    let points = text.parse().ok().filter(|points: &f64| points.is_finite() && *points >= 0.0);
    points.ok_or_else(|| "the points must be a number of at least 0".into())
}

fn group(text: &str) -> Result<(String, f64), ParseError> {
    let (prefix, number) = parse::pair(text)?;
    Ok((prefix, points(&number)?))
}
