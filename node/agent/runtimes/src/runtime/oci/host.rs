//! Finds out whether and how this host can run containers. Everything here blocks.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};

use sandkeeper_agent_base::apparmor;
use sandkeeper_agent_base::errors::HostProblem;
use sandkeeper_agent_base::userns::{IdMap, is_rootless};
use sandkeeper_agent_settings::{DEFAULT_CLASS, is_shim};
use sandkeeper_agent_shim as shim;
use sandkeeper_agent_shim::container::{Flavor, OciProgram};
use sandkeeper_system::programs;

/// What containers get on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ContainerSupport {
    /// Control groups enforce their limits on CPU, memory and processes.
    pub limits: bool,
    /// They can have users other than root.
    pub users: bool,
}

impl ContainerSupport {
    pub(super) fn new(ids: IdMap, limits: bool) -> Self {
        Self { limits, users: ids != IdMap::Rootless(1) }
    }

    /// What containers lack, each with its remedy.
    pub fn limitations(self) -> Vec<&'static str> {
        const NO_LIMITS: &str = "CPU limits are not enforced, memory is limited for each process only, and containers \
            share one process limit. Full limits need root, or cgroup v2 with `Delegate=cpu memory pids` in \
            user@.service and a start with `systemd-run --user --scope`.";
        const NO_USERS: &str = "Containers have only the user root, which breaks apt and images with a USER. Other users \
            need the package uidmap, and ranges in /etc/subuid and /etc/subgid.";
        [(!self.limits).then_some(NO_LIMITS), (!self.users).then_some(NO_USERS)]
            .into_iter()
            .flatten()
            .collect()
    }
}

/// Checks in a child process whether this user can run containers of these classes, with their files below `dir`.
///
/// # Errors
/// What the host lacks, and how to get it.
pub fn check_containers(dir: &Path, classes: &BTreeMap<String, String>) -> Result<ContainerSupport, String> {
    let probe = Command::new("/proc/self/exe").arg(shim::PROBE).arg(dir).stdin(Stdio::null()).output();
    let probe = probe.map_err(|error| format!("cannot start the check: {error}"))?;
    let failed = |_| String::from_utf8_lossy(&probe.stderr).trim().to_owned();
    let (ids, limits): (Option<u32>, bool) = serde_json::from_slice(&probe.stdout).map_err(failed)?;
    let ids = ids.map_or(IdMap::Identity, IdMap::Rootless);
    find_programs(classes, ids).map_err(|problem| problem.reason)?;
    Ok(ContainerSupport::new(ids, limits))
}

/// Loads the AppArmor profile of containers if the host needs it.
pub(super) fn prepare_apparmor() {
    const RISK: &str = "the host's AppArmor profiles confine programs with the same paths in containers";
    if !apparmor::lacks_container_profile() {
        return;
    }
    if is_rootless() {
        tracing::warn!("{RISK}; run `{}`", apparmor::install_command());
    } else if let Err(error) = apparmor::load_container_profile() {
        tracing::warn!(%error, "{RISK}, because the profile of containers cannot be loaded");
    }
}

/// The OCI runtime of each class, including the default one.
pub(super) fn find_programs(
    classes: &BTreeMap<String, String>,
    ids: IdMap,
) -> Result<BTreeMap<String, OciProgram>, HostProblem> {
    let mut by_class = BTreeMap::new();
    for (class, name) in classes {
        let advice =
            if is_shim(name) { "name a program such as runsc, not a containerd shim" } else { "install it" };
        let path = programs::find(name)
            .ok_or_else(|| format!("runtime class {class}: {name} was not found; {advice}"))?;
        let program = identify(&path)?;
        if program.flavor == Flavor::Runsc && matches!(ids, IdMap::Rootless(_)) {
            return Err(format!("runtime class {class}: gVisor needs an agent that runs as root").into());
        }
        by_class.insert(class.clone(), program);
    }
    if !by_class.contains_key(DEFAULT_CLASS) {
        let path = programs::find("crun").or_else(|| programs::find("runc"));
        let path = path.ok_or(
            "neither crun nor runc is installed; on Debian or Ubuntu, run `sudo apt install crun uidmap`",
        )?;
        by_class.insert(DEFAULT_CLASS.to_owned(), identify(&path)?);
    }
    Ok(by_class)
}

/// Asks the program for its name, because the file may be a link or a script.
fn identify(path: &Path) -> Result<OciProgram, String> {
    let version = Command::new(path).arg("--version").stdin(Stdio::null()).output();
    let version = version.map_err(|error| format!("cannot run {}: {error}", path.display()))?;
    let flavor = match String::from_utf8_lossy(&version.stdout).split_whitespace().next() {
        Some("crun") => Flavor::Crun,
        Some("runsc") => Flavor::Runsc,
        _ => Flavor::Runc,
    };
    Ok(OciProgram { path: path.to_owned(), flavor })
}
