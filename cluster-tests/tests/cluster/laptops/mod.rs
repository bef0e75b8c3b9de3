//! The command line for Windows, under Wine, and the one for macOS. See `docs/develop/testing/laptops.md`.

mod comparison;
mod console;
mod files;
mod laptop;

use std::process::Command;

use cluster_tests::scripts::{python, repository, run, script};

#[test]
#[ignore = "needs a toolchain for macOS and Windows"]
fn the_code_for_both_systems_passes_clippy() {
    run(script(laptop::CROSS).arg("lint"));
}

#[test]
#[ignore = "needs a toolchain for Windows, and Python with pip"]
fn the_files_of_a_release_have_the_program() {
    let output = tempfile::tempdir().unwrap();
    let check = repository().join("cluster-tests/tests/scripts/laptops/release.py");
    run(Command::new(python()).arg(check).arg(laptop::windows_program()).arg(output.path()));
}
