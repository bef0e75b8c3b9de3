//! Searches for violations: campaigns and fuzzing. The planted bugs show that campaigns and the simulator can find one.

use std::process::Command;

use cluster_tests::scripts::{run, script};
use cluster_tests::{binary, planted};

/// The recovery limit allows for a busy machine.
fn campaign(arguments: &str) {
    let mut campaign = Command::new(env!("CARGO_BIN_EXE_campaign"));
    run(campaign
        .args(["--within", "20s"])
        .args(arguments.split(' '))
        .env("SANDKEEPER_TEST_BINARY", binary()));
}

#[test]
#[ignore = "takes half a minute"]
fn a_short_campaign_kills_leaders() {
    campaign("--without-root --faults kill-leader --duration 15s");
}

#[test]
#[ignore = "needs root, loop devices, strace and libfaketime"]
fn a_secured_campaign_with_all_faults_keeps_the_invariants() {
    campaign("--secure --relay --duration 60s");
}

#[test]
#[ignore = "builds the programs with planted bugs"]
fn the_simulator_finds_the_planted_bugs() {
    let simulate = planted::build_programs().join("simulate");
    run(Command::new(simulate).args(["--planted-bugs", "--duration", "15s"]));
}

#[test]
#[ignore = "builds the programs with planted bugs; needs root and loop devices"]
fn campaigns_find_the_planted_bugs_that_the_simulator_cannot_reach() {
    let programs = planted::build_programs();
    let bugs = planted::ONLY_IN_CAMPAIGNS.map(planted::Bug::name).join(",");
    run(Command::new(programs.join("planted-bugs"))
        .args(["--without", "30s", "--bugs", &bugs, "--programs"])
        .arg(&programs));
}

#[test]
#[ignore = "long form of default tests"]
fn decoders_survive_longer_fuzzing() {
    run(script("cluster-tests/support/fuzz/run").arg("3"));
}
