//! A cluster that an earlier release has set up, through an upgrade and the repairs of the manual.

use cluster_tests::scripts::{debian_package, printed_path, run, script};

use crate::release::FOURTH;

#[test]
#[ignore = "builds the release from git history; needs root, debootstrap, iproute2, minio and Python with the pinned packages"]
fn the_manual_upgrades_repairs_and_restores_a_cluster() {
    let output = tempfile::tempdir().unwrap();
    let mut old_package = script("cluster-tests/tests/scripts/setup/old-package");
    let old =
        printed_path(old_package.arg(FOURTH.commit).arg(FOURTH.binary()).arg(output.path().join("old")));
    let new = debian_package(&output.path().join("new"));
    run(script("cluster-tests/tests/scripts/setup/run").arg(new).arg("--day-two").arg(old));
}
