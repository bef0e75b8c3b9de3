//! The wheel, the archive, the Debian package and the image on this host, and `setup` in containers with systemd.

use cluster_tests::binary;
use cluster_tests::scripts::{debian_package, image_cache, run, script};

#[test]
#[ignore = "needs root, Python, buildah, debootstrap, crun and busybox"]
fn each_file_of_a_release_installs_and_runs_a_sandbox() {
    let artifacts = tempfile::tempdir().unwrap();
    let mut release = script("deploy/release");
    release.arg("--binary").arg(binary()).arg("--output").arg(artifacts.path());
    run(release.arg("--bootstrap").arg("--cache").arg(image_cache()));

    // The check's cluster uses this port and the hundred above it.
    let ports = test_ports::Ports::consecutive(100);
    let mut check = script(".ci/install-check");
    check.env("ARTIFACTS", artifacts.path()).env("PORT", ports.socket(0).port().to_string());
    run(check.args(["wheel", "uvx", "archive", "deb", "image"]));
}

#[test]
#[ignore = "needs root, debootstrap, iproute2, minio and Python with the pinned packages"]
fn setup_installs_a_production_cluster() {
    let output = tempfile::tempdir().unwrap();
    run(script("cluster-tests/tests/scripts/setup/run").arg(debian_package(output.path())));
}
