//! Runs the shell functions in `cluster-tests/tests/scripts/nesting/` and `cluster-tests/tests/scripts/containers/`.

use cluster_tests::Cluster;
use tokio::process::Command;

/// The directory that the paths of scripts are relative to.
pub const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/scripts");

/// Calls a function of a script with an admin's credentials, and asserts that it succeeds. `call` has the function's name
/// and arguments.
pub async fn step(cluster: &Cluster, script: &str, call: &[&str]) {
    let admin = cluster.admin_command("status");
    let mut command = Command::new("timeout");
    command.arg("30m").arg(format!("{SCRIPTS}/{script}")).args(call).current_dir(cluster.folder());
    command.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("HOME", cluster.folder());
    command.envs(admin.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.env("SANDKEEPER_SERVERS", &cluster.nodes[0].api).env("BINARY", cluster.binary());
    let ended = command.output().await.unwrap();
    assert!(ended.status.success(), "{script} {call:?}: {}", String::from_utf8_lossy(&ended.stderr));
}
