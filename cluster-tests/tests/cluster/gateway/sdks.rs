//! E2B's Python and JavaScript SDKs against a cluster of containers.

use std::fs;
use std::path::Path;

use cluster_tests::ClusterOptions;

use super::harness::{Containers, Scripts};

async fn start() -> (Containers, Scripts) {
    let options = ClusterOptions { nodes: 1, slots: 64, ..ClusterOptions::default() };
    let containers = Containers::start_with(options, 2).await;
    let scripts = Scripts::new(&containers.cluster, &containers.gateways);
    (containers, scripts)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static and Python with the pinned packages"]
async fn python_runs_commands() {
    let (_containers, scripts) = start().await;
    scripts.pytest(&["test_commands.py", "test_variables.py"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static and Python with the pinned packages"]
async fn python_reads_and_writes_files() {
    let (_containers, scripts) = start().await;
    scripts.pytest(&["test_files.py"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static and Python with the pinned packages"]
async fn python_manages_sandboxes() {
    let (_containers, scripts) = start().await;
    scripts.pytest(&["test_sandboxes.py", "test_logs_and_metrics.py", "test_volume_holders.py"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static and Node.js with the pinned packages"]
async fn javascript_uses_sandboxes_commands_and_files() {
    let (_containers, scripts) = start().await;
    for file in ["sandboxes.test.mjs", "commands.test.mjs", "files.test.mjs"] {
        scripts.node_test(&[file]).await;
    }
}

/// The text of all Rust files below a directory.
fn rust_sources(directory: &Path) -> String {
    let paths = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let texts = paths.map(|path| match path.extension() {
        _ if path.is_dir() => rust_sources(&path),
        Some(extension) if extension == "rs" => fs::read_to_string(path).unwrap(),
        _ => String::new(),
    });
    texts.collect()
}

/// A file of tests runs only if a Rust test names it.
#[test]
fn every_python_and_javascript_test_is_run() {
    let sources = rust_sources(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster"));
    for directory in ["python", "frameworks", "javascript"] {
        for entry in fs::read_dir(Scripts::root().join(directory)).unwrap() {
            let name = entry.unwrap().file_name().into_string().unwrap();
            let is_test = name.starts_with("test_") || name.contains(".test.");
            let is_named = sources.contains(&format!("{name}\"")) || sources.contains(&format!("{name}::"));
            assert!(!is_test || is_named, "no Rust test runs {directory}/{name}");
        }
    }
}
