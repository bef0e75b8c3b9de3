//! The result tables of `bench`.

use sandkeeper_load::Summary;

use crate::output;

/// The throughput and latency table.
pub fn table(rows: &[Summary]) -> String {
    let header = ["WORK", "CALLERS", "/S", "SLOWEST-QUICKEST", "P50 MS", "P99", "P99.9", "MAX", "ERRORS"];
    let lines = rows.iter().map(|told| {
        let errors = [told.errors.values().sum::<u64>().to_string()];
        name(told).chain(told.figures()).chain(errors).collect()
    });
    output::table(&header, lines)
}

/// The resource usage table, or `None` if the cluster is not local.
pub fn costs(rows: &[Summary]) -> Option<String> {
    let header = ["WORK", "CALLERS", "PROCESS", "CPU µS EACH", "DISK BYTES EACH", "MEMORY MIB"];
    let lines =
        rows.iter().flat_map(|told| told.costs.iter().map(|cost| name(told).chain(cost.figures()).collect()));
    rows.iter().any(|told| !told.costs.is_empty()).then(|| output::table(&header, lines))
}

fn name(told: &Summary) -> impl Iterator<Item = String> {
    [told.work.clone(), told.concurrency.to_string()].into_iter()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_for_each_work_and_concurrency() {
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
