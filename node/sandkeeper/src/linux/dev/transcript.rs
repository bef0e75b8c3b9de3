//! The demo's output: numbered steps, and the result of each check.

use std::io::{self, IsTerminal};
use std::time::Instant;

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};

use super::cluster::Cluster;
use super::processes::Process;

/// Aligns a step's text with its title.
const INDENT: &str = "    ";

/// The demo's output so far.
#[derive(Debug)]
pub struct Transcript {
    colour: bool,
    began: Instant,
    steps: usize,
    checks: usize,
}

impl Transcript {
    /// An empty transcript. It uses colour on a terminal, unless `NO_COLOR` is set.
    pub fn new() -> Self {
        let wanted = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
        Self { colour: wanted && io::stdout().is_terminal(), began: Instant::now(), steps: 0, checks: 0 }
    }

    /// Prints the title.
    pub fn title(&self, title: &str) -> Result<(), CliError> {
        output::styled(&self.paint("1", title))
    }

    /// Begins a step.
    pub fn step(&mut self, title: &str) -> Result<(), CliError> {
        self.steps += 1;
        output::text("")?;
        output::styled(&self.paint("1", &format!("{:>2}. {title}", self.steps)))
    }

    /// Prints the result of a check, and returns an error if it failed.
    pub fn check(&mut self, holds: bool, claim: impl AsRef<str>) -> Result<(), CliError> {
        self.checks += 1;
        let (colour, verdict) = if holds { ("32", "ok") } else { ("31", "FAILED") };
        say(format!("{} {}", self.paint(colour, verdict), claim.as_ref()))?;
        if holds { Ok(()) } else { Err(CliError::Shown) }
    }

    /// Checks that the stopped cluster left no processes behind, and prints the summary.
    pub fn end(&mut self, cluster: &Cluster) -> Result<(), CliError> {
        let left = cluster.processes();
        list(&left)?;
        self.check(left.is_empty(), "the cluster has stopped and left no processes behind")?;
        let took = human::stopwatch(self.began.elapsed());
        let summary = format!("All {} steps passed: {} checks in {took}.", self.steps, self.checks);
        output::text("")?;
        output::styled(&self.paint("1", &summary))
    }

    fn paint(&self, code: &str, text: &str) -> String {
        if self.colour { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}

/// Prints indented text.
pub fn say(text: impl AsRef<str>) -> Result<(), CliError> {
    text.as_ref().lines().try_for_each(|line| output::styled(&format!("{INDENT}{line}")))
}

/// Prints a list of processes.
pub fn list(processes: &[Process]) -> Result<(), CliError> {
    processes.iter().try_for_each(|process| say(process.line()))
}
