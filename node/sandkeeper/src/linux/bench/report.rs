//! The result tables of `bench`.

use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::output::{self, Output, note, text};
use sandkeeper_load::{Row, Summary};
use serde::Serialize;

/// The JSON form of a comparison.
#[derive(Serialize)]
struct Comparison {
    open: Vec<Summary>,
    secured: Vec<Summary>,
    ratios: Vec<Ratio>,
}

#[derive(Serialize)]
struct Ratio {
    work: String,
    concurrency: u16,
    /// The secured cluster's throughput divided by the open cluster's. `None` if the open one completed nothing.
    secured_to_open: Option<f64>,
}

/// Prints the results of one cluster.
pub fn show(rows: &[Row], output: Output) -> Result<(), CliError> {
    if output.is_table() { tables(&summaries(rows)) } else { output.value(&summaries(rows)) }
}

/// Prints the results of an open and a secured cluster, and the ratios of their throughputs.
pub fn show_comparison(open: &[Row], secured: &[Row], output: Output) -> Result<(), CliError> {
    let ratio = |(open, secured): (&Row, &Row)| {
        let Summary { work, concurrency, .. } = open.summary();
        Ratio { work, concurrency, secured_to_open: secured.ratio_to(open) }
    };
    let ratios = open.iter().zip(secured).map(ratio).collect();
    let comparison = Comparison { open: summaries(open), secured: summaries(secured), ratios };
    if !output.is_table() {
        return output.value(&comparison);
    }
    text("Open cluster:")?;
    tables(&comparison.open)?;
    text("\nSecured cluster:")?;
    tables(&comparison.secured)?;
    let line = |Ratio { work, concurrency, secured_to_open }| {
        let ratio = secured_to_open.map_or_else(|| human::NONE.to_owned(), |ratio| format!("{ratio:.2}"));
        vec![work, concurrency.to_string(), ratio]
    };
    let lines = comparison.ratios.into_iter().map(line);
    text(&format!("\n{}", output::table(&["WORK", "CALLERS", "SECURED/OPEN"], lines)))
}

fn summaries(rows: &[Row]) -> Vec<Summary> {
    rows.iter().map(Row::summary).collect()
}

fn tables(rows: &[Summary]) -> Result<(), CliError> {
    text(&table(rows))?;
    if let Some(costs) = costs(rows) {
        text(&format!("\n{costs}"))?;
    }
    if rows.iter().any(|row| !row.errors.is_empty()) {
        note("Some requests were refused or failed. Use -o json for counts by error code.");
    }
    Ok(())
}

/// The throughput and latency table.
fn table(rows: &[Summary]) -> String {
    let header = ["WORK", "CALLERS", "/S", "SLOWEST-QUICKEST", "P50 MS", "P99", "P99.9", "MAX", "ERRORS"];
    let lines = rows.iter().map(|summary| {
        let errors = [summary.errors.values().sum::<u64>().to_string()];
        name(summary).chain(summary.figures()).chain(errors).collect()
    });
    output::table(&header, lines)
}

/// The resource usage table, or `None` if the cluster is not local.
fn costs(rows: &[Summary]) -> Option<String> {
    let header = ["WORK", "CALLERS", "PROCESS", "CPU µS EACH", "DISK BYTES EACH", "MEMORY MIB"];
    let lines = rows
        .iter()
        .flat_map(|summary| summary.costs.iter().map(|cost| name(summary).chain(cost.figures()).collect()));
    rows.iter().any(|summary| !summary.costs.is_empty()).then(|| output::table(&header, lines))
}

fn name(summary: &Summary) -> impl Iterator<Item = String> {
    [summary.work.clone(), summary.concurrency.to_string()].into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_has_a_row_per_workload_and_concurrency() {
        let row = Summary {
            work: "create".to_owned(),
            concurrency: 16,
            rounds: 3,
            per_second: 200.4,
            per_second_min: 100.0,
            per_second_max: 400.0,
            p50_ms: 2.0,
            p99_ms: 3.456,
            p999_ms: 4.0,
            max_ms: 10.0,
            errors: [("UNAVAILABLE".to_owned(), 1), ("RESOURCE_EXHAUSTED".to_owned(), 2)].into(),
            costs: Vec::new(),
        };
        insta::assert_snapshot!(table(&[row]), @r"
        WORK     CALLERS   /S    SLOWEST-QUICKEST   P50 MS   P99    P99.9   MAX     ERRORS
        create   16        200   100-400            2.00     3.46   4.00    10.00   3
        ");
    }
}
