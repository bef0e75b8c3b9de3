//! Follows `docs/operate/kubernetes.md` on a real kubelet. The steps are in `cluster-tests/tests/scripts/kubernetes/steps`.

use std::process::Command;

use cluster_tests::binary;
use cluster_tests::scripts::run;

use super::repository;

#[test]
#[ignore = "needs root, cgroup v1, a loop device, kubelet, helm, buildah, debootstrap, minio and Python"]
fn the_manual_works_on_a_kubelet() {
    let script = repository().join("cluster-tests/tests/scripts/kubernetes/run");
    run(Command::new(script).env("SANDKEEPER_TEST_BINARY", binary()));
}
