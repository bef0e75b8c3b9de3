//! The flags of `sandkeeper judge`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, ValueEnum};
use sandkeeper_client::v1;

use crate::parse;

/// Judge a solution against a directory of tests
///
/// The solution is compiled once and run on each test, in the template that `sandkeeper template install judge` builds.
/// The exit code is 0 only if every test is accepted. Ctrl-C deletes the job.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:\n  sandkeeper judge solution.cpp --tests tests\n  \
    sandkeeper judge Solution.java --tests data --cpu-time-limit 1s --memory-limit 512MiB --stop-on-failure\n  \
    sandkeeper judge area.py --tests tests --tolerance 1e-6 -o json\n  \
    sandkeeper judge guess.go --tests tests --interactor interactor.cpp --checker check.cpp")]
pub struct JudgeArgs {
    /// Source file of the solution
    #[arg(value_parser = parse::path())]
    pub(super) solution: PathBuf,
    /// Directory with inputs and answers, such as 1.in and 1.ans, 01 and 01.a, or input1.txt and output1.txt
    #[arg(long, value_name = "DIR", value_parser = parse::path())]
    pub(super) tests: PathBuf,
    /// Send the tests unchanged, even if they have CRLF line breaks or a byte order mark
    #[arg(long)]
    pub(super) binary: bool,
    /// Skip the tests after the first that is not accepted
    #[arg(long)]
    pub(super) stop_on_failure: bool,
    /// Language of the solution: bash, c, cpp, go, java, javascript, python, rust or an added one [default: by extension]
    #[arg(long, value_name = "NAME")]
    pub(super) language: Option<String>,
    /// TOML file that adds or replaces languages
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub(super) languages_file: Option<PathBuf>,
    /// Additional argument for the solution's compiler (repeatable)
    #[arg(long, value_name = "ARG", allow_hyphen_values = true)]
    pub(super) compiler_option: Vec<String>,
    /// Template that has the compilers
    #[arg(long, value_name = "[NAMESPACE/]NAME", default_value = "judge", value_parser = parse::template)]
    pub(super) template: (String, String),
    /// Image to use instead of a template
    #[arg(long, conflicts_with = "template", value_parser = NonEmptyStringValueParser::new())]
    pub(super) image: Option<String>,
    #[command(flatten)]
    pub(super) limits: Limits,
    #[command(flatten)]
    pub(super) checking: Checking,
}

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Limits")]
pub(super) struct Limits {
    /// CPU time for each test
    #[arg(long, value_name = "DURATION", default_value = "2s", value_parser = parse::duration)]
    pub cpu_time_limit: Duration,
    /// Wall-clock time for each test [default: 3 times the CPU time, plus 1s]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    pub time_limit: Option<Duration>,
    /// Memory for each test, including the stack and written files
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    pub memory_limit: u64,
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
    /// Memory of the checker and of the interactor
    #[arg(long, value_name = "SIZE", default_value = "256MiB", value_parser = size)]
    pub checker_memory_limit: u64,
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
    /// Source of a checker that follows testlib's conventions. Header files beside it are sent too
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub checker: Option<PathBuf>,
    /// Source of an interactor that follows testlib's conventions. Header files beside it are sent too
    #[arg(long, value_name = "FILE", value_parser = parse::path())]
    pub interactor: Option<PathBuf>,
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
fn size(text: &str) -> Result<u64, String> {
    Some(parse::size(text)?).filter(|size| *size > 0).ok_or_else(|| "the limit must be above 0".to_owned())
}
