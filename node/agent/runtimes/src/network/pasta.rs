//! The uplink of an agent without root. pasta turns the packets of the agent's network into sockets of the host. It
//! outlives the agent, as sandboxes do. Everything here blocks.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::Process;
use sandkeeper_agent_base::files::{self, find_program};

use super::links::{self, UPLINK};

const TUN: &str = "/dev/net/tun";
/// By default, pasta forwards ports both ways, and lets the gateway's address stand for the host's loopback.
const CLOSED: &str = "--no-map-gw --tcp-ports none --udp-ports none --tcp-ns none --udp-ns none";
const LINK: &str =
    "--ipv4-only --config-net --no-dhcp --mtu 1500 --address 169.254.2.2 --netmask 30 --gateway 169.254.2.1";

/// Finds the program, and checks that it can work. The error says what to do.
pub(super) fn check() -> io::Result<PathBuf> {
    let missing = "without root, egress needs pasta; install it (Debian: apt-get install passt)";
    let program = find_program("pasta").ok_or_else(|| io::Error::other(missing))?;
    let closed = |error| io::Error::other(format!("pasta needs {TUN}: {error}; run `sudo chmod 666 {TUN}`"));
    File::options().read(true).write(true).open(TUN).map_err(closed)?;
    Ok(program)
}

/// Connects the namespace at `hub`, unless it is connected. The calling thread must be in the host's network.
pub(super) fn start(hub: &Path) -> io::Result<()> {
    if running(hub).is_some() {
        return Ok(());
    }
    stop(hub)?;
    if !links::routes_except(|name| name == UPLINK)?.iter().any(|(route, _)| route.prefix_len() == 0) {
        tracing::warn!("sandboxes have no egress until this host has a default route");
        return Ok(());
    }
    let (mut command, log) = (Command::new(check()?), hub.with_extension("log"));
    command.args(CLOSED.split(' ')).args(LINK.split(' ')).args([
        "--quiet",
        "--runas",
        "0",
        "--ns-ifname",
        UPLINK,
    ]);
    command.arg("--pid").arg(hub.with_extension("pid")).arg("--netns").arg(hub);
    // It moves to the background once the link is up.
    if command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?).status()?.success() {
        return Ok(());
    }
    let printed = fs::read_to_string(log)?;
    Err(io::Error::other(format!(
        "pasta failed: {}; if AppArmor confines it, its profile must allow {}*",
        printed.trim().replace('\n', "; "),
        hub.display()
    )))
}

/// Ends the pasta of the namespace at `hub`, if it has one.
pub(super) fn stop(hub: &Path) -> io::Result<()> {
    if let Some(pid) = running(hub) {
        // It may have exited meanwhile.
        let _ = kill(pid, Signal::SIGKILL);
    }
    files::remove(&hub.with_extension("pid")).map_err(|fault| fault.source)
}

fn running(hub: &Path) -> Option<Pid> {
    let pid = fs::read_to_string(hub.with_extension("pid")).ok()?.trim().parse().ok()?;
    let arguments = Process::new(pid).ok()?.cmdline().ok()?;
    (Path::new(arguments.last()?) == hub).then_some(Pid::from_raw(pid))
}
