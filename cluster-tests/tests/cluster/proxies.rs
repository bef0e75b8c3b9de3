//! Clients behind reverse proxies. The checks are in `cluster-tests/tests/scripts/proxies/test_proxies.py`.

use cluster_tests::binary;
use cluster_tests::scripts::{python, repository, run};

#[test]
#[ignore = "needs root, crun, busybox, iproute2, OpenSSH, nginx, HAProxy and Python with the pinned packages"]
fn clients_work_through_nginx_and_haproxy() {
    let mut pytest = std::process::Command::new(python());
    pytest.args(["-B", "-m", "pytest", "--quiet", "cluster-tests/tests/scripts/proxies"]);
    run(pytest.current_dir(repository()).env("SANDKEEPER_TEST_BINARY", binary()));
}
