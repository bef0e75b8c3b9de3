//! What this machine offers to its services, or else to `sandkeeper dev`.

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::{env, fs};

use futures::future::join_all;
use ipnet::Ipv4Net;
use nix::sys::resource::{Resource, getrlimit};
use nix::unistd::geteuid;
use rustix::thread::{CapabilitySet, capabilities};
use sandkeeper_agent::host::{self, Blockage, Firewall, Remaining};
use sandkeeper_agent::internal::unavailable_host_dir;
use sandkeeper_agent::{AgentConfig, ContainerSupport, RuntimeConfig, check_containers, missing_for_qemu};
use sandkeeper_cli_base::human;
use sandkeeper_setup::self_test::Download;

use super::container;
use super::finding::{Finding, Status};
use super::probe::{ProbeError, Probed, Prober};
use super::services::Installation;

/// Each connection takes a file, and a node serves thousands by default.
const ENOUGH_FILES: u64 = 16_384;
/// Space for a typical image and its unpacked layers.
const ENOUGH_DISK: u64 = 2 << 30;

/// `is_client`: the user has named a cluster, so this machine may never run sandboxes.
pub async fn check(
    installation: &Installation,
    is_client: bool,
    download: Download,
    prober: Prober,
) -> Vec<Finding> {
    let is_root = geteuid().is_root();
    let agent = installation.agent();
    let has_sandboxes =
        agent.map_or(!installation.exists, |it| !matches!(it.runtime, RuntimeConfig::Simulated(_)));
    let network = agent.map_or_default(|agent| agent.network.clone());
    let subnet = (has_sandboxes && (network.nat || agent.is_none())).then_some(network.subnet);
    let mut findings = Vec::new();
    if has_sandboxes {
        findings.extend(runtime(agent, is_root, prober).await);
        findings.push(volumes(prober.run(host::check_volumes).await, is_root));
        findings.extend(host_dirs(agent, prober).await);
        findings.extend(criu(agent, is_root, prober).await);
        let is_on = agent.map(|_| network.nat);
        let probed = prober.run(move || host::check_egress(&network)).await;
        findings.push(egress(probed, is_on));
    }
    let tested = container::check(installation, &findings, download, prober).await;
    findings.extend(tested);
    let listeners = installation.services.iter().flat_map(|service| &service.listeners);
    let ports: Vec<_> = listeners.filter_map(|it| (!it.ip().is_loopback()).then_some(it.port())).collect();
    // Without root, egress uses the host's sockets, and no packet is forwarded.
    if (is_root && subnet.is_some()) || !ports.is_empty() {
        let rules = prober.run(Firewall::read).await;
        findings.extend(firewall(rules, subnet, &ports));
    }
    let own_limit = getrlimit(Resource::RLIMIT_NOFILE).ok().map(|(_, hard)| hard);
    findings.extend(installation.open_files.or(own_limit).map(open_files));
    if let Ok((remaining, tracked)) = prober.run_infallible(|| (host::memory(), tracked_connections())).await
    {
        findings.extend(tracked.and_then(|(count, max)| conntrack(count, max)));
        findings.extend(remaining.map(memory));
    }
    let dirs = installation.services.iter().filter_map(|service| service.data_dir.clone());
    let disks = dirs.chain((!installation.exists).then(env::temp_dir)).map(|dir| async move {
        let name = dir.display().to_string();
        let read = move || host::disk(nearest_existing(&dir)).ok_or("statvfs failed");
        disk(&name, prober.run(read).await)
    });
    findings.extend(join_all(disks).await);
    let synchronized =
        prober.systemd("timedatectl", &["show", "--value", "--property=NTPSynchronized"]).await;
    findings.push(clock(synchronized));
    if !installation.exists {
        // Nothing depends on this machine yet, and `dev` runs with what there is.
        for finding in findings.iter_mut().filter(|it| matches!(it.status, Status::Warning | Status::Error)) {
            if finding.check != container::DOWNLOAD {
                finding.status = if is_client { Status::Note } else { Status::Warning };
            }
        }
    }
    findings
}

async fn host_dirs(agent: Option<&AgentConfig>, prober: Prober) -> Vec<Finding> {
    let Some(RuntimeConfig::Oci(oci)) = agent.map(|agent| &agent.runtime) else { return Vec::new() };
    let dirs = oci.host_dirs.clone();
    let probed = prober.run_infallible(move || dirs.iter().filter_map(unavailable_host_dir).collect()).await;
    let problems: Vec<String> =
        probed.unwrap_or_else(|error| vec![format!("a host directory does not respond: {error}")]);
    problems
        .iter()
        .map(|problem| Finding::from_error("host-dirs", Status::Error, problem, "Check its mount."))
        .collect()
}

/// Tests CRIU if the agent needs it, or if root could allow it for `dev`.
async fn criu(agent: Option<&AgentConfig>, is_root: bool, prober: Prober) -> Option<Finding> {
    let is_needed =
        agent.is_some_and(|it| matches!(&it.runtime, RuntimeConfig::Oci(oci) if oci.allow_save_memory));
    if !is_root || (agent.is_some() && !is_needed) {
        return None;
    }
    let Err(error) = prober.run(host::check_criu).await else {
        if capabilities(None).is_ok_and(|held| !held.effective.contains(CapabilitySet::SYS_RESOURCE)) {
            return Some(Finding::new(
                "criu",
                if is_needed { Status::Warning } else { Status::Note },
                "root lacks CAP_SYS_RESOURCE here, so CRIU can save only processes that run as root",
                "give the agent that capability, or use --save-memory only with templates whose user is root",
            ));
        }
        return Some(Finding::ok(
            "criu",
            "CRIU has saved and restored a process, so --allow-save-memory works",
        ));
    };
    let status = if is_needed { Status::Error } else { Status::Note };
    Some(Finding::new(
        "criu",
        status,
        format!("--allow-save-memory does not work: {error}"),
        host::CRIU_ADVICE,
    ))
}

/// `dir`, or the directory in which it would be created. Blocks.
fn nearest_existing(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("."))
}

/// The used and the total entries of the connection tracking table. Blocks.
fn tracked_connections() -> Option<(u64, u64)> {
    let read = |name: &str| -> Option<u64> {
        fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}")).ok()?.trim().parse().ok()
    };
    read("count").zip(read("max"))
}

async fn runtime(agent: Option<&AgentConfig>, is_root: bool, prober: Prober) -> Vec<Finding> {
    let Some(agent) = agent else {
        return containers(try_containers(env::temp_dir(), BTreeMap::new(), prober).await, is_root);
    };
    let (probed, works, remedy) = match agent.runtime.clone() {
        RuntimeConfig::Oci(oci) => {
            return containers(try_containers(agent.data_dir.clone(), oci.classes, prober).await, is_root);
        }
        RuntimeConfig::Containerd(config) => {
            let connect = move || {
                let failed = |error| format!("cannot connect to {}: {error}", config.address.display());
                UnixStream::connect(&config.address).map(drop).map_err(failed)
            };
            let remedy = "Start containerd, or correct containerd_address.";
            (prober.run(connect).await, "containerd accepts connections", remedy)
        }
        RuntimeConfig::Qemu(config) => {
            let probed = prober.run(move || missing_for_qemu(&config, None).map_or(Ok(()), Err)).await;
            (
                probed,
                "QEMU, a kernel and the tools are installed",
                "Add what is missing, and restart the agent.",
            )
        }
        RuntimeConfig::Process(_) | RuntimeConfig::Simulated(_) => {
            let message = "sandboxes are processes of this machine, and are not isolated";
            return vec![Finding::new(
                "runtime",
                Status::Note,
                message,
                "For containers, set runtime = \"oci\".",
            )];
        }
    };
    vec![match probed {
        Ok(()) => Finding::ok("runtime", works),
        Err(error) => Finding::new("runtime", Status::Error, error, remedy),
    }]
}

/// Runs the agent's probe on the file system of `dir`.
async fn try_containers(
    dir: PathBuf,
    classes: BTreeMap<String, String>,
    prober: Prober,
) -> Probed<ContainerSupport> {
    let create = move || {
        tempfile::tempdir_in(nearest_existing(&dir)).map_err(|error| {
            format!("cannot write to {}: {error}; check its permissions and disk", dir.display())
        })
    };
    let scratch = prober.run(create).await?;
    let path = scratch.path().to_owned();
    let support = prober.run(move || check_containers(&path, &classes)).await;
    let removed = prober.run(move || scratch.close()).await;
    support.and_then(|support| removed.map(|()| support))
}

fn containers(support: Probed<ContainerSupport>, is_root: bool) -> Vec<Finding> {
    let support = match support {
        Ok(support) => support,
        Err(error) => {
            let remedy = "Containers need Linux 5.11, a working crun or runc, and a local disk that supports overlays.";
            return vec![Finding::from_error("runtime", Status::Error, error.as_ref(), remedy)];
        }
    };
    let mut findings =
        vec![Finding::ok("runtime", "namespaces and overlays work, and an OCI runtime is installed")];
    findings.push(if support.limits {
        Finding::ok("cgroups", "control groups enforce the limits of containers")
    } else {
        let remedy = if is_root {
            "Mount /sys/fs/cgroup writable, with the controllers cpu, memory and pids. A container must be privileged."
        } else {
            "Use cgroup v2, and start with `systemd-run --user --scope sandkeeper dev`. Before systemd 252, also add\n   \
             `Delegate=cpu memory pids` under [Service] with `sudo systemctl edit user@.service`, and log in again."
        };
        let message = "CPU limits are not enforced, and memory is limited for each process only";
        Finding::new("cgroups", Status::Warning, message, remedy)
    });
    findings.push(if support.users {
        Finding::ok("users", "containers can have users other than root")
    } else {
        Finding::new(
            "users",
            Status::Warning,
            "containers have only the user root, which breaks apt and images with a USER",
            "Install newuidmap (Debian: uidmap), and give your user a free range in /etc/subuid and /etc/subgid:\n   \
             sudo usermod --add-subuids 1000000-1065535 --add-subgids 1000000-1065535 $USER",
        )
    });
    findings
}

fn volumes(probed: Probed<()>, is_root: bool) -> Finding {
    match probed {
        Ok(()) => Finding::ok("volumes", "loop devices and the file system tools are available"),
        Err(error) if is_root => {
            Finding::from_error("volumes", Status::Warning, error.as_ref(), "Run `modprobe loop`.")
        }
        Err(error) => Finding::new("volumes", Status::Note, error, "Use sudo if you need volumes or homes."),
    }
}

/// `is_on`: the setting of the installed agent.
fn egress(probed: Probed<()>, is_on: Option<bool>) -> Finding {
    if is_on == Some(false) {
        let remedy = "If they need it, set network_nat = true.";
        return Finding::new("egress", Status::Note, "sandboxes have no internet access", remedy);
    }
    match probed {
        Ok(()) => Finding::ok("egress", "the programs and the subnet for --network-nat are available"),
        Err(error) => Finding::from_error(
            "egress",
            Status::Error,
            error.as_ref(),
            "Check that the kernel supports nftables.",
        ),
    }
}

fn firewall(rules: Probed<Firewall>, subnet: Option<Ipv4Net>, ports: &[u16]) -> Vec<Finding> {
    let rules = match rules {
        Ok(rules) => rules,
        Err(error) => {
            let remedy = "Install nftables, and run `sudo sandkeeper doctor`.";
            return vec![Finding::new("firewall", Status::Note, format!("not checked: {error}"), remedy)];
        }
    };
    let mut findings = Vec::new();
    let mut add = |blockages: Vec<Blockage>, what: &str| {
        for Blockage { by, command, .. } in blockages {
            let remedy = format!("Run `{command}`.");
            findings.push(Finding::new("firewall", Status::Warning, format!("{by} drops {what}"), remedy));
        }
    };
    if let Some(subnet) = subnet {
        add(rules.blocking_egress(subnet), "forwarded packets, so sandboxes have no egress");
    }
    for port in ports {
        add(rules.blocking_port(*port), &format!("connections from other machines to port {port}"));
    }
    if findings.is_empty() {
        findings.push(Finding::ok("firewall", "no default policy drops Sandkeeper's traffic"));
    }
    findings
}

fn open_files(limit: u64) -> Finding {
    if limit >= ENOUGH_FILES {
        return Finding::ok("limits", format!("a process may open {limit} files"));
    }
    let remedy = format!(
        "Raise the hard limit to {ENOUGH_FILES} or more: LimitNOFILE= in a unit, or nofile in /etc/security/limits.conf."
    );
    Finding::new("limits", Status::Warning, format!("a process may open only {limit} files"), remedy)
}

fn conntrack(count: u64, max: u64) -> Option<Finding> {
    (max > 0 && count * 10 >= max * 9).then(|| {
        let message = format!("the kernel tracks {count} connections, and drops new ones at {max}");
        let remedy = format!("Run `sysctl -w net.netfilter.nf_conntrack_max={}`.", max * 2);
        Finding::new("limits", Status::Warning, message, remedy)
    })
}

fn memory(remaining: Remaining) -> Finding {
    let message = format!("{} available", human::bytes(remaining.available));
    if remaining.is_short {
        Finding::new(
            "memory",
            Status::Error,
            format!("only {message}"),
            "Stop some sandboxes or other programs.",
        )
    } else {
        Finding::ok("memory", message)
    }
}

fn disk(dir: &str, remaining: Probed<(Remaining, Remaining)>) -> Finding {
    const FREE: &str = "Delete files there, or grow the file system.";
    let (status, what, remedy) = match remaining {
        Err(error) => {
            (Status::Error, format!("is unreadable: {error}"), "Look for disk errors with `dmesg`.")
        }
        Ok((_, inodes)) if inodes.is_short => {
            (Status::Error, format!("has only {} free inodes", inodes.available), FREE)
        }
        Ok((space, _)) if space.available < ENOUGH_DISK => {
            let status = if space.is_short { Status::Error } else { Status::Warning };
            (status, format!("has only {} free", human::bytes(space.available)), FREE)
        }
        Ok((space, _)) => (Status::Ok, format!("has {} free", human::bytes(space.available)), ""),
    };
    Finding::new("disk", status, format!("{dir} {what}"), remedy)
}

fn clock(synchronized: Option<Probed<String>>) -> Finding {
    match synchronized.unwrap_or_else(|| Err(ProbeError::new("systemd is not running"))).as_deref() {
        Ok("yes") => Finding::ok("clock", "the clock is synchronized"),
        Ok(_) => Finding::new(
            "clock",
            Status::Warning,
            "the clock is not synchronized, and certificates and expiry depend on it",
            "Run `timedatectl set-ntp true`, or install chrony.",
        ),
        Err(error) => Finding::new(
            "clock",
            Status::Note,
            format!("not checked: {error}"),
            "Make sure that an NTP client runs.",
        ),
    }
}
