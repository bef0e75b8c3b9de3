//! The uplink of an agent without root. pasta turns the packets of the agent's network into sockets of the host. It
//! outlives the agent, as sandboxes do. Everything here blocks.

use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use procfs::process::all_processes;
use sandkeeper_agent_base::{files, netns};
use sandkeeper_system::programs;

use super::links::{self, UPLINK};

const TUN: &str = "/dev/net/tun";
/// By default, pasta forwards ports both ways, and lets the gateway's address stand for the host's loopback.
const CLOSED_OPTIONS: &str = "--no-map-gw --tcp-ports none --udp-ports none --tcp-ns none --udp-ns none";
const LINK_OPTIONS: &str =
    "--ipv4-only --config-net --no-dhcp --mtu 1500 --address 169.254.2.2 --netmask 30 --gateway 169.254.2.1";

/// Finds the program, and checks that it can work. The error says what to do.
pub(super) fn check() -> io::Result<PathBuf> {
    let missing = "without root, egress needs pasta; install it (Debian: apt-get install passt)";
    let program = programs::find("pasta").ok_or_else(|| io::Error::other(missing))?;
    let closed = |error| io::Error::other(format!("pasta needs {TUN}: {error}; run `sudo chmod 666 {TUN}`"));
    File::options().read(true).write(true).open(TUN).map_err(closed)?;
    Ok(program)
}

/// Connects the namespace at `hub`, unless it is connected. The calling thread must be in the host's network.
pub(super) fn start(hub: &Path) -> io::Result<()> {
    // The link ends with its pasta.
    if netns::inside(hub, || Ok(links::exists(UPLINK)))? {
        return Ok(());
    }
    stop(hub)?;
    if !links::routes_except(|name| name == UPLINK)?.iter().any(|route| route.destination.prefix_len() == 0) {
        tracing::warn!("sandboxes have no egress until this host has a default route");
        return Ok(());
    }
    let log = hub.with_extension("log");
    let mut command = Command::new(check()?);
    command.arg0(process_name(hub)).args(CLOSED_OPTIONS.split(' ')).args(LINK_OPTIONS.split(' '));
    command.args(["--quiet", "--runas", "0", "--ns-ifname", UPLINK]);
    // Its AppArmor profile forbids the data directory, so it gets the namespace as a descriptor from /proc.
    command.args(["--no-netns-quit", "--netns", "/proc/self/fd/0"]);
    command.stdin(netns::inside(hub, || File::open("/proc/thread-self/ns/net"))?);
    // It moves to the background once the link is up.
    let status = command.stdout(Stdio::null()).stderr(File::create(&log)?).status()?;
    if status.success() {
        return Ok(());
    }
    let printed = fs::read_to_string(log)?;
    Err(io::Error::other(format!("pasta failed ({status}): {}", printed.trim().replace('\n', ", "))))
}

/// Ends the pasta of the namespace at `hub`, if it has one.
pub(super) fn stop(hub: &Path) -> io::Result<()> {
    let log = hub.with_extension("log");
    if !log.exists() {
        return Ok(());
    }
    for process in all_processes().map_err(io::Error::other)?.flatten() {
        if process.cmdline().is_ok_and(|arguments| serves(hub, &arguments)) {
            // It may have exited meanwhile.
            let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
        }
    }
    // AppArmor blocks the signal if this program has a profile. pasta also exits when it loses its link.
    if netns::exists(hub)? {
        netns::inside(hub, || links::remove(UPLINK))?;
    }
    files::remove(&log).map_err(|fault| fault.source)
}

/// Identifies the process. The program acts as pasta only if its name ends so.
fn process_name(hub: &Path) -> PathBuf {
    hub.join("pasta")
}

/// Whether this is the command line of the hub's pasta. Up to release 0.3.0, it ends with the hub's path.
fn serves(hub: &Path, arguments: &[String]) -> bool {
    let [name, .., flag, namespace] = arguments else { return false };
    flag == "--netns" && (Path::new(name) == process_name(hub) || Path::new(namespace) == hub)
}
