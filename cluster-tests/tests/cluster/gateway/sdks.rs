//! The Python and JavaScript tests that can share one cluster of containers.
//!
//! `SANDKEEPER_TEST_SCRIPTS` selects the files whose names contain its value.

use cluster_tests::ClusterOptions;

use super::harness::{Containers, Scripts};

/// The files that another test runs, against a cluster that it prepares or disturbs.
const RUN_ELSEWHERE: &[&str] = &[
    "test_failover.py",
    "test_console.py",
    "test_console_jobs.py",
    "test_console_sandbox.py",
    "test_continuity.py",
    "test_dev_servers.py",
    "test_egress.py",
    "test_grants.py",
    "test_interpreter.py",
    "test_interpreter_libraries.py",
    "test_saved_commands.py",
    "test_saved_interpreter.py",
    "test_judge0.py",
    "test_laptop.py",
    "test_previews.py",
    "test_ssh.py",
    "test_teams.py",
    "test_registry.py",
    "test_console_images.py",
    "test_templates.py",
    "test_base_template.py",
    "ssh.test.mjs",
    "templates.test.mjs",
];

/// The selected files of a directory.
fn files(directory: &str, is_test: impl Fn(&str) -> bool) -> Vec<String> {
    let selected = std::env::var("SANDKEEPER_TEST_SCRIPTS").unwrap_or_default();
    let entries = std::fs::read_dir(Scripts::root().join(directory)).into_iter().flatten();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names
        .filter(|name| is_test(name) && name.contains(&selected) && !RUN_ELSEWHERE.contains(&name.as_str()))
        .collect();
    names.sort();
    names
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static, Python and Node.js with the pinned packages"]
async fn the_sdks_work_against_containers() {
    let python = files("python", |name| name.starts_with("test_"));
    let javascript = files("javascript", |name| name.contains(".test."));
    assert!(!python.is_empty() || !javascript.is_empty(), "no file is selected");
    let containers =
        Containers::start_with(ClusterOptions { nodes: 1, slots: 64, ..ClusterOptions::default() }, 2).await;
    let scripts = Scripts::new(&containers.cluster, &containers.gateways);
    if !python.is_empty() {
        scripts.pytest(&python.iter().map(String::as_str).collect::<Vec<_>>()).await;
    }
    for file in &javascript {
        scripts.node_test(&[file]).await;
    }
}
