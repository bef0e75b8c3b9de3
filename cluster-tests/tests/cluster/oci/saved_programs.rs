//! What happens to programs and their callers when a container is saved.

use sandkeeper_client::v1;
use test_networks::alone;

use super::saved::options;
use crate::builds::harness::{import, start};
use crate::gateway::harness::{Gateways, Scripts, image};
use crate::steps::step;

#[test]
#[ignore = "needs root, loop devices, criu, crun, nft, iproute2, busybox and cc with a static libc"]
fn a_program_is_restored_or_refused_before_the_kill() {
    alone(async || {
        let cluster = start(options(1, 1)).await;
        for name in [
            "orphans_continue_and_die_with_their_command",
            "deleted_and_watched_files_stay_in_use",
            "unusual_mappings_are_restored",
            "a_shell_keeps_its_job_control",
            "what_cannot_be_restored_is_refused",
            "an_attached_caller_learns_that_its_process_continues",
        ] {
            step(&cluster, "containers/programs.sh", &[name]).await;
        }
    });
}

#[test]
#[ignore = "needs root, loop devices, criu, crun, busybox, bash-static and Python with the pinned packages"]
fn an_e2b_command_returns_its_result_after_saves() {
    alone(async || {
        let cluster = start(options(1, 2)).await;
        import(&cluster, "default", &image()).await;
        let token = cluster.create_token("scripts", v1::Role::Admin, "").await;
        let gateways = Gateways::start(&cluster, 1).await;
        let scripts = Scripts::new(&cluster, &gateways).env("SANDKEEPER_TOKEN", token);
        scripts.env("SANDKEEPER_CA_FILE", cluster.ca_file()).pytest(&["test_saved_commands.py"]).await;
    });
}
