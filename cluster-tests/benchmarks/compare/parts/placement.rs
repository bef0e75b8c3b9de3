//! Placement time by fleet size, from the state machine's benchmark.

use std::process::Stdio;

use anyhow::ensure;
use cluster_tests::cargo;

use crate::compare::progress::Progress;
use crate::compare::section::Section;

const BENCH: &str = "cargo bench -p sandkeeper-statemachine --bench core -- --only-placement";

/// Runs the part and adds its results to `section`.
pub fn measure(section: &mut Section, progress: &Progress) -> anyhow::Result<()> {
    progress.set_step("running the state machine benchmark");
    let output = cargo().args(BENCH.split(' ').skip(1)).stderr(Stdio::inherit()).output()?;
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
