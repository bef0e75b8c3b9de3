//! Ends containers as their host's shutdown or a power cut would. The kernel keeps running, so no data is really lost.

use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::{Cluster, eventually};

/// Sends a signal to the shims of all containers below a directory, and waits until they are gone.
pub async fn signal_shims(dir: &Path, signal: &str) {
    let script = r#"find "$0" -name fs -prune -o -path '*/sandboxes/*/shim.json' -exec jq .pid {} +"#;
    let found = Command::new("sh").args(["-c", script]).arg(dir).output().unwrap().stdout;
    // The record of an exited container names a process that is gone.
    let is_shim = |pid: &&str| {
        fs::read(format!("/proc/{pid}/cmdline"))
            .is_ok_and(|line| String::from_utf8_lossy(&line).contains(dir.to_str().unwrap()))
    };
    let found = String::from_utf8(found).unwrap();
    let shims: Vec<_> = found.lines().filter(is_shim).collect();
    for pid in &shims {
        Command::new("kill").args(["-s", signal, pid]).status().unwrap();
    }
    eventually("the shims are gone", || async {
        shims.iter().find(|pid| is_shim(pid)).map_or(Ok(()), |pid| Err(format!("{pid} runs")))
    })
    .await;
}

/// Reboots all agents' machines in an orderly way.
pub async fn reboot(cluster: &mut Cluster) {
    for agent in &mut cluster.agents {
        agent.process.take().unwrap().terminate();
        signal_shims(&agent.data_dir, "INT").await;
    }
    boot(cluster).await;
}

/// Kills all agents and containers at once, and boots their machines.
pub async fn cut_power(cluster: &mut Cluster) {
    for agent in &mut cluster.agents {
        agent.process = None;
        signal_shims(&agent.data_dir, "KILL").await;
        // On cgroup v1, a frozen process dies only once it is thawed.
        let script = r#"for id in $(ls "$0"/sandboxes); do
            find /sys/fs/cgroup -path "*/$id/*" -name freezer.state | while read -r state; do
                xargs -r kill -9 <"${state%/*}/cgroup.procs"; echo THAWED >"$state"; done; done"#;
        Command::new("sh").args(["-c", script]).arg(&agent.data_dir).status().unwrap();
    }
    boot(cluster).await;
}

async fn boot(cluster: &mut Cluster) {
    // The records then seem to be from an earlier boot. Their hard links stay.
    let script = r#"for file in "$0"/sandboxes/*/spec.json "$0"/layers/*/spec.json; do
        [ ! -f "$file" ] || { text=$(jq '.boot_id = "earlier"' "$file") && printf %s "$text" >"$file"; }; done"#;
    for index in 0..cluster.agents.len() {
        assert!(
            Command::new("sh")
                .args(["-ec", script])
                .arg(&cluster.agents[index].data_dir)
                .status()
                .unwrap()
                .success()
        );
        cluster.start_agent(index);
    }
    cluster.wait_ready().await;
}
