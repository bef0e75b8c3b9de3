//! Placement time by fleet size, from the state machine's benchmark.

use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::progress::Progress;
use crate::section::Section;

const BENCH: &str = "cargo bench -p sandkeeper-statemachine --bench core -- --only-placement";

/// Runs the part and adds its results to `section`.
pub fn measure(section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    progress.set_step("running the state machine benchmark");
    let mut words = BENCH.split(' ');
    let mut command = Command::new(words.next().context("a command has a program")?);
    let output = command.args(words).stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "`{BENCH}` failed");
    let figures: Vec<(u64, f64)> = serde_json::from_slice(&output.stdout)?;
    ensure!(!figures.is_empty(), "`{BENCH}` printed no results");
    section.paragraph(format!(
        "\
Time to decide one create: validation, placement, applying its events to the working copy, and encoding them. This
part needs no cluster. It runs `{BENCH}`."
    ));
    let rows: Vec<_> =
        figures.iter().map(|(agents, micros)| vec![agents.to_string(), format!("{micros:.1}")]).collect();
    section.table(&["Agents", "µs per decision"], rows);
    Ok(())
}
