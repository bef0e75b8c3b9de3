//! The program `measure`. Only its feature builds it, so `cargo test --workspace` does not cover it.

use std::process::Command;

use cluster_tests::scripts::run;
use cluster_tests::{binary, build, cargo};

/// With `test-features`, the build shares its dependencies with the tests.
const PROGRAM: &str =
    "--locked --package cluster-tests --package test-features --features cluster-tests/tools --bin measure";

#[test]
#[ignore = "builds the program"]
fn the_program_passes_its_tests_and_measures_a_failover() {
    run(cargo().arg("test").args(PROGRAM.split(' ')));
    let arguments: Vec<_> = ["build"].into_iter().chain(PROGRAM.split(' ')).collect();
    let mut measure = Command::new(build(&arguments, "measure"));
    run(measure.args(["failover", "--kills", "1"]).env("SANDKEEPER_TEST_BINARY", binary()));
}
