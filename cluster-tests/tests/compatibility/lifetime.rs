//! A hardened cluster through the manual's procedures, in a seeded random order.

use std::path::Path;
use std::process::Command;

use cluster_tests::scripts::{debian_package, printed_path, run, script};

use crate::release::FIFTH;

fn lifetime(output: &Path, seed: u32) -> Command {
    let mut command = script("cluster-tests/tests/scripts/setup/run");
    command.arg(debian_package(output)).arg("--lifetime").arg(seed.to_string());
    command
}

fn a_new_cluster_lasts(seed: u32) {
    let output = tempfile::tempdir().unwrap();
    run(&mut lifetime(output.path(), seed));
}

fn an_upgraded_cluster_lasts(seed: u32) {
    let output = tempfile::tempdir().unwrap();
    let mut old_package = script("cluster-tests/tests/scripts/setup/old-package");
    let old = printed_path(old_package.arg(FIFTH.commit).arg(FIFTH.binary()).arg(output.path().join("old")));
    run(lifetime(&output.path().join("new"), seed).arg(old));
}

// A seed takes a quarter of an hour, so each is a test with its own timeout and result.

#[test]
#[ignore = "needs root, debootstrap, iproute2, minio, Prometheus and Python with the pinned packages"]
fn a_new_cluster_lasts_with_seed_1() {
    a_new_cluster_lasts(1);
}

#[test]
#[ignore = "needs root, debootstrap, iproute2, minio, Prometheus and Python with the pinned packages"]
fn a_new_cluster_lasts_with_seed_2() {
    a_new_cluster_lasts(2);
}

#[test]
#[ignore = "needs root, debootstrap, iproute2, minio, Prometheus and Python with the pinned packages"]
fn a_new_cluster_lasts_with_seed_3() {
    a_new_cluster_lasts(3);
}

#[test]
#[ignore = "builds the release from git history; needs root, debootstrap, iproute2, minio, Prometheus and Python with the pinned packages"]
fn an_upgraded_cluster_lasts_with_seed_4() {
    an_upgraded_cluster_lasts(4);
}

#[test]
#[ignore = "builds the release from git history; needs root, debootstrap, iproute2, minio, Prometheus and Python with the pinned packages"]
fn an_upgraded_cluster_lasts_with_seed_5() {
    an_upgraded_cluster_lasts(5);
}
