//! Starts services, and waits for them.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use sandkeeper_cli_base::output::note;
use sandkeeper_transport::http::get_status;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use crate::layout::{RUN, Service};

/// How long a command or a start may take. A gateway needs up to a minute to stop.
pub const DEADLINE: Duration = Duration::from_mins(2);
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the output of a program that succeeds.
pub async fn run(program: &str, args: &[&str]) -> Result<String> {
    let line = format!("`{program} {}`", args.join(" "));
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).kill_on_drop(true);
    let output =
        timeout(DEADLINE, command.output()).await.with_context(|| format!("{line} did not finish"))?;
    let output = output.with_context(|| format!("cannot run {line}"))?;
    ensure!(output.status.success(), "{line} failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub fn is_running() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

pub async fn is_active(service: &Service) -> bool {
    is_running() && run("systemctl", &["is-active", service.name]).await.is_ok()
}

/// Whether the machine is shutting down.
pub async fn is_stopping() -> bool {
    let state = run("systemctl", &["show", "--property=SystemState", "--value"]).await;
    state.is_ok_and(|state| state.trim() == "stopping")
}

/// Whether a stopped service has left processes in its control group, as an agent leaves its shims.
pub async fn has_processes(service: &Service) -> Result<bool> {
    let group = run("systemctl", &["show", "--property=ControlGroup", "--value", service.name]).await?;
    let group = group.trim();
    let is_used = |path: String| fs::read_to_string(path).is_ok_and(|processes| !processes.is_empty());
    let has_any = |root: &str| {
        is_used(format!("{root}{group}/cgroup.procs")) || is_used(format!("{root}{group}/agent/cgroup.procs"))
    };
    Ok(!group.is_empty() && ["/sys/fs/cgroup", "/sys/fs/cgroup/systemd"].into_iter().any(has_any))
}

/// Stops a service until the next setup or boot.
pub async fn stop(service: &Service) -> Result<()> {
    if is_active(service).await {
        note(format!("Stopping {}", service.name));
    }
    // A unit that waits for its restart is not active, and one that is not installed cannot be stopped.
    let stopped = run("systemctl", &["stop", service.name]).await;
    if is_active(service).await { stopped.map(drop) } else { Ok(()) }
}

/// Creates the users, and loads the units.
pub async fn load() -> Result<()> {
    run("systemd-sysusers", &["sandkeeper.conf"]).await?;
    run("systemctl", &["daemon-reload"]).await.map(drop)
}

fn restart_marker(service: &Service) -> PathBuf {
    Path::new(RUN).join(service.name)
}

/// Makes the next [`start`] a restart, even if that is in a later run. Call it before changing the service's files.
pub fn require_restart(service: &Service) -> Result<()> {
    fs::write(restart_marker(service), "").with_context(|| format!("cannot write to {RUN}"))
}

/// Enables and starts a service, and waits until `health` reports that it is ready.
pub async fn start(service: &Service, health: Option<SocketAddr>) -> Result<()> {
    let name = service.name;
    let marker = restart_marker(service);
    run("systemctl", &["enable", name]).await?;
    if marker.exists() || !is_active(service).await {
        note(format!("Starting {name}"));
        // This lifts the start limit. It fails if the unit is not loaded.
        _ = run("systemctl", &["reset-failed", name]).await;
        run("systemctl", &["restart", name]).await?;
        _ = fs::remove_file(marker);
    }
    let began = Instant::now();
    while began.elapsed() < DEADLINE && is_active(service).await {
        let Some(address) = health else { return Ok(()) };
        if matches!(timeout(PROBE_TIMEOUT, get_status(address, "/readyz")).await, Ok(Ok(200))) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    let log = run("journalctl", &["--unit", name, "--lines=10", "--output=cat"]).await.unwrap_or_default();
    bail!("{name} did not become ready; fix the cause, and repeat this command. Its log ends with:\n{log}")
}
