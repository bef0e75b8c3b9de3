//! Whole machines under emulation, with systemd and cgroup v2. See `docs/develop/testing/installation.md`.

use cluster_tests::binary;
use cluster_tests::scripts::{run, script};

fn test_in_guest(flags: &[&str]) {
    run(script("cluster-tests/tests/scripts/guest/run").arg("--binary").arg(binary()).args(flags));
}

#[test]
#[ignore = "needs root, QEMU, debootstrap and OpenSSH"]
fn the_package_survives_an_upgrade_and_a_reboot() {
    test_in_guest(&[]);
}

#[test]
#[ignore = "needs root, QEMU, debootstrap, OpenSSH, Python, crun and newuidmap"]
fn the_readme_works_on_a_stock_host() {
    test_in_guest(&["--readme"]);
}

#[test]
#[ignore = "needs root, QEMU, debootstrap and OpenSSH"]
fn setup_works_on_a_stock_host() {
    test_in_guest(&["--stock"]);
}

#[test]
#[ignore = "needs root, QEMU, debootstrap and OpenSSH"]
fn docker_and_kvm_run_in_sandboxes() {
    test_in_guest(&["--nested"]);
}

#[test]
#[ignore = "needs root, QEMU, debootstrap and OpenSSH"]
fn images_load_on_demand_unless_the_kernel_is_too_old() {
    test_in_guest(&["--images", "--suite", "trixie"]);
    test_in_guest(&["--images", "--suite", "bookworm"]);
}

#[test]
#[ignore = "needs root, loop devices, QEMU, debootstrap, OpenSSH, crun and newuidmap"]
fn containers_are_saved_under_apparmor() {
    test_in_guest(&["--saved"]);
}

#[test]
#[ignore = "needs root, QEMU for ARM64, and a wheel for it in SANDKEEPER_TEST_ARM64_WHEEL"]
fn the_arm64_wheel_works() {
    let wheel = std::env::var_os("SANDKEEPER_TEST_ARM64_WHEEL").expect("SANDKEEPER_TEST_ARM64_WHEEL is set");
    run(script("cluster-tests/tests/scripts/arm64/run")
        .arg("--wheel")
        .arg(wheel)
        .arg("--binary")
        .arg(binary()));
}
