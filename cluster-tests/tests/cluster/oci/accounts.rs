//! Homes, login shells and `exec --autostart`. The checks are in `cluster-tests/tests/scripts/containers/accounts.sh`.

use test_networks::alone;

use crate::builds::harness::{options, start};
use crate::steps::step;

const SCRIPT: &str = "containers/accounts.sh";

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_home_is_the_account_of_the_images_user() {
    for flags in [&[][..], &["--userns"]] {
        alone(async move || {
            let mut options = options(1, 1);
            options.agent_flags.extend(flags.iter().map(ToString::to_string));
            let cluster = start(options).await;
            for name in [
                "images",
                "a_new_home_is_the_users",
                "a_home_stays_its_users",
                "a_disk_keeps_its_other_users",
            ] {
                step(&cluster, SCRIPT, &[name]).await;
            }
        });
    }
}

#[test]
#[ignore = "needs root, loop devices, crun, nft, iproute2, busybox and jq"]
fn a_process_starts_again_after_a_stop_a_move_and_a_new_image() {
    alone(async || {
        let cluster = start(options(1, 2)).await;
        for name in ["images", "a_process_starts_with_its_sandbox", "a_stop_is_a_shutdown"] {
            step(&cluster, SCRIPT, &[name]).await;
        }
    });
}
