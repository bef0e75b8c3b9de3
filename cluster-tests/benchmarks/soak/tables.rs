//! The sizes of a node's tables, read from its metrics.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::ensure;
use cluster_tests::scrape;
use serde::Serialize;

/// Name prefixes of the gauges that grow and shrink with the load.
const TABLES: [&str; 8] = [
    "sandkeeper_sandboxes",
    "sandkeeper_requests_remembered",
    "sandkeeper_capacity_allocated",
    "sandkeeper_capacity_free",
    "sandkeeper_agents",
    "sandkeeper_agent_sessions",
    "sandkeeper_decider_queue_commands",
    "sandkeeper_watchers",
];

/// The size of each table of one node.
pub type Tables = BTreeMap<String, u64>;

/// A table that did not return to its initial size.
#[derive(Debug, Serialize)]
pub struct Leftover {
    /// The name of the node.
    pub node: String,
    /// The name of the gauge.
    pub table: String,
    /// Its value before the run.
    pub before: u64,
    /// Its value after the run.
    pub after: u64,
}

/// Reads the tables of the node that serves metrics at `http`.
pub async fn of(node: &str, http: &str) -> anyhow::Result<Tables> {
    let samples = scrape(http).await.map_err(anyhow::Error::msg)?;
    let wanted = |name: &String| TABLES.iter().any(|table| name.starts_with(table));
    // Gauges are whole numbers, and never negative.
    let tables: Tables = samples
        .into_iter()
        .filter(|(name, _)| wanted(name))
        .map(|(name, value)| (name, value as u64))
        .collect();
    ensure!(tables.len() >= TABLES.len(), "{node} does not report all tables: {tables:?}");
    Ok(tables)
}

/// Sums the tables whose names start with `prefix`.
pub fn sum_of(tables: &Tables, prefix: &str) -> u64 {
    tables.iter().filter(|(name, _)| name.starts_with(prefix)).map(|(_, count)| count).sum()
}

/// Returns every table whose size changed.
pub fn left_over(before: &[(String, Tables)], after: &[(String, Tables)]) -> Vec<Leftover> {
    let mut found = Vec::new();
    for ((node, before), (_, after)) in before.iter().zip(after) {
        let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        for table in names {
            let count = |tables: &Tables| tables.get(table).copied().unwrap_or(0);
            let (before, after) = (count(before), count(after));
            if before != after {
                found.push(Leftover { node: node.clone(), table: table.clone(), before, after });
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftover_table_entries_are_reported() {
        let tables =
            |count| vec![("n0".to_owned(), Tables::from([("a".to_owned(), 1), ("b".to_owned(), count)]))];
        assert!(left_over(&tables(0), &tables(0)).is_empty());
        let found = left_over(&tables(0), &tables(7));
        assert_eq!((found.len(), found[0].table.as_str(), found[0].before, found[0].after), (1, "b", 0, 7));
        let new = left_over(&[("n0".to_owned(), Tables::new())], &tables(0));
        assert_eq!(new.len(), 1, "a table that is new, and not empty");
        assert_eq!(sum_of(&tables(7)[0].1, "b"), 7);
    }
}
