//! Runs the deterministic simulator. A failure prints the command that replays it.

use std::process::{Command, Output};

fn run(arguments: &str) -> Output {
    Command::new(env!("CARGO_BIN_EXE_simulate")).args(arguments.split(' ')).output().unwrap()
}

fn passes(arguments: &str) -> String {
    let output = run(&format!("{arguments} --jobs 1"));
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

#[test]
fn a_seed_keeps_all_invariants() {
    seeds_keep_all_invariants(1, "--duration 5s");
}

#[test]
#[ignore = "long form of a default test"]
fn more_seeds_keep_all_invariants_and_repeat_exactly() {
    seeds_keep_all_invariants(6, "--duration 10s --twice");
}

fn seeds_keep_all_invariants(seeds: usize, flags: &str) {
    let reports = passes(&format!("--seeds {seeds} {flags} --load light --json"));
    assert_eq!(reports.lines().count(), seeds);
    for report in reports.lines() {
        let counters = &serde_json::from_str::<serde_json::Value>(report).unwrap()["counters"];
        assert!(counters["operations"]["written"].as_u64() > Some(0), "{report}");
        assert!(counters["faults"].as_object().unwrap().values().any(|count| count != 0), "{report}");
        assert!(counters["marks"]["leader elected"].as_u64() > Some(0), "{report}");
    }
}

/// The counters of one light seed with three nodes.
fn counters(arguments: &str) -> serde_json::Value {
    let report = passes(&format!("--load light --nodes 3 --json {arguments}"));
    serde_json::from_str::<serde_json::Value>(&report).unwrap()["counters"].take()
}

#[test]
#[ignore = "takes long without optimization"]
fn volumes_keep_their_data_through_faults_of_the_store_and_of_agents() {
    let counters = counters("--duration 8s --faults store-outage,agent-rollback,move-agent");
    assert!(counters["events"]["volume_checkpointed"].as_u64() > Some(0), "{counters}");
}

#[test]
#[ignore = "takes long without optimization"]
fn capacity_and_devices_are_allocated_once_while_ratios_change() {
    let counters =
        counters("--duration 15s --volumes false --faults missing-device,kill-node,kill-agent,cut-agent");
    for event in ["allocated (with devices)", "allocated (overcommitted)", "updated (resized)"] {
        assert!(counters["events"][format!("sandbox_{event}")].as_u64() > Some(0), "{event}: {counters}");
    }
    assert!(counters["faults"]["missing-device"].as_u64() > Some(0), "{counters}");
}

#[test]
fn a_run_of_many_seeds_ends_at_enough_operations() {
    let output =
        passes("--operations 1 --duration 1s --load light --nodes 3 --faults slow-links --volumes false");
    assert!(output.contains("passed so far: ") && output.contains("1 seeds passed, 0 failed"), "{output}");
}

#[test]
#[ignore = "takes long without optimization"]
fn the_trace_depends_on_the_seed_and_not_on_the_log() {
    let trace = |arguments: &str| {
        let output = passes(&format!(
            "--duration 1s --load light --nodes 3 --volumes true --faults power-cut,loss,full-disk {arguments}"
        ));
        output.lines().find_map(|line| line.strip_prefix("trace ")).unwrap().to_owned()
    };
    let logs = tempfile::tempdir().unwrap();
    let first = trace("--seed 4");
    assert_eq!(first, trace(&format!("--seed 4 --log sandkeeper=debug --keep {}", logs.path().display())));
    assert_ne!(first, trace("--seed 5"));
    assert!(std::fs::read_to_string(logs.path().join("cluster.log")).unwrap().contains("DEBUG"));
}

#[test]
fn bad_options_are_explained() {
    for (arguments, remedy) in [
        ("--faults flood", "power-cut"),
        ("--duration 2h", "1h"),
        ("--faults slow-store --volumes false", "needs volumes"),
        ("--bug no-fence", "--features planted-bugs"),
    ] {
        let output = run(arguments);
        assert_eq!(output.status.code(), Some(2), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(remedy), "{output:?}");
    }
}

#[test]
fn a_leader_resumed_after_a_long_pause_marks_no_agent_lost() {
    passes("--scenario paused-leader");
}

#[test]
fn a_node_without_a_leader_fails_a_call_before_its_long_deadline() {
    passes("--scenario no-leader");
}

#[test]
fn sandboxes_are_running_again_when_their_lost_agent_returns() {
    passes("--scenario returning-agent");
}

#[test]
fn a_partitioned_agents_sandbox_is_killed_before_it_runs_elsewhere() {
    passes("--scenario partitioned-agent");
}

#[test]
fn nodes_reject_creates_on_low_disks_stop_on_full_ones_and_return_whole() {
    passes("--scenario full-disks");
}

#[test]
fn a_cluster_whose_nodes_have_all_moved_keeps_its_sandboxes() {
    passes("--scenario moved-cluster");
}

#[test]
fn steps_of_all_clocks_change_no_lifetime() {
    passes("--scenario clock-steps");
}
