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

/// Runs a command of the cluster's binary against the cluster. Text after ` -- ` is a shell script for the sandbox.
pub async fn sandkeeper(cluster: &Cluster, line: &str) -> String {
    let servers: Vec<_> = cluster.nodes.iter().map(|node| node.api.as_str()).collect();
    let servers = servers.join(",");
    let (words, script) = line.split_once(" -- ").map_or((line, None), |(words, rest)| (words, Some(rest)));
    let mut arguments = vec!["--servers", &servers];
    arguments.extend(words.split_whitespace());
    arguments.extend(script.into_iter().flat_map(|script| ["--", "sh", "-c", script]));
    run(cluster.binary(), &arguments).await
}

/// Like [`sandkeeper`], with JSON output.
pub async fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&sandkeeper(cluster, &format!("-o json {line}")).await).unwrap()
}

/// Splits flags at whitespace.
pub fn flags(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}

/// A path as an argument.
pub fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}
