//! Runs command lines and requires them to succeed.

use std::path::Path;

use cluster_tests::{Cluster, run_program};
use serde_json::Value;

/// Runs a program and returns its standard output.
pub async fn run(program: impl AsRef<Path>, arguments: &[&str]) -> String {
    let ended = run_program(program.as_ref(), arguments).await;
    assert_eq!(ended.code, Some(0), "{} {arguments:?}: {ended:#?}", program.as_ref().display());
    ended.stdout
}

/// Like [`Cluster::cli`], with JSON output.
pub async fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&cluster.cli(&format!("-o json {line}")).await).unwrap()
}

/// Splits flags at whitespace.
pub fn flags(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// A path as an argument.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
