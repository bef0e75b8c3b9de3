//! Finds the control group that systemd has delegated to the agent's service.
//!
//! systemd owns the rest of the hierarchy, and may change or remove groups there.

use std::path::{Path, PathBuf};
use std::{fs, io};

use procfs::ProcessCGroup;
use procfs::process::Process;

/// The `DelegateSubgroup=` of the agent's unit.
const SUBGROUP: &str = "agent";

/// The group below which the agent creates its own, relative to the root of each hierarchy. Empty: the root. Blocks.
pub(crate) fn parent_group() -> PathBuf {
    let own = Process::myself().and_then(|process| process.cgroups()).map_or_default(|own| own.0);
    delegated(&own).unwrap_or_default()
}

/// For an agent without root: the group of its user's service manager in the version 2 hierarchy at `mount`. The agent
/// can move processes there only if it runs below that group itself. Blocks.
pub(crate) fn user_manager_group(mount: &Path) -> Option<PathBuf> {
    let groups =
        Process::myself().ok().filter(|_| sandkeeper_agent_base::userns::is_rootless())?.cgroups().ok()?.0;
    let own = mount.join(groups.iter().find(|group| group.hierarchy == 0)?.pathname.trim_start_matches('/'));
    let is_manager =
        |group: &&Path| group.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"user@"));
    own.ancestors().find(is_manager).map(Path::to_owned)
}

/// Logs if the agent is a systemd service whose control groups are outside its unit. That is normal before systemd 254.
pub(crate) fn log_if_missing(parent: &Path) {
    let is_service = std::env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string());
    if is_service && parent.as_os_str().is_empty() {
        tracing::info!(
            "sandboxes get control groups outside this service, so its limits do not include them; that needs \
             Delegate=yes, and with cgroup v2 also DelegateSubgroup={SUBGROUP} (systemd 254 or later)"
        );
    }
}

/// Moves the processes in the version 2 group `unit` to its subgroup, so that it can pass controllers to its children.
/// The shims of an agent that ran without the subgroup are there. Blocks.
pub(crate) fn vacate(unit: &Path) -> io::Result<()> {
    for pid in fs::read_to_string(unit.join("cgroup.procs"))?.lines() {
        // It may have exited. If it remains, enabling the controllers fails.
        let _ = fs::write(unit.join(SUBGROUP).join("cgroup.procs"), pid);
    }
    Ok(())
}

/// The service's group, if the agent's own `groups` show that it is delegated.
fn delegated(groups: &[ProcessCGroup]) -> Option<PathBuf> {
    let of = |controller: &str| {
        let group = groups.iter().find(|group| group.controllers.iter().any(|name| name == controller));
        group.map(|group| Path::new(&group.pathname))
    };
    let service = if let Some(own) = of("memory") {
        // With version 1, delegation gives a service the same group under every controller.
        let is_everywhere = ["cpu", "pids"].iter().all(|controller| of(controller) == Some(own));
        without_subgroup(own).or(Some(own)).filter(|_| is_everywhere)?
    } else {
        // With version 2, a group that passes controllers to its children can have no processes. systemd could not
        // restart an agent that runs in the service's own group.
        without_subgroup(Path::new(&groups.iter().find(|group| group.hierarchy == 0)?.pathname))?
    };
    let is_service = service.extension().is_some_and(|kind| kind == "service");
    let relative = service.strip_prefix("/").ok()?;
    (is_service && !relative.starts_with("..")).then(|| relative.to_owned())
}

fn without_subgroup(group: &Path) -> Option<&Path> {
    group.parent().filter(|_| group.ends_with(SUBGROUP))
}

#[cfg(test)]
mod tests {
    use procfs::{FromRead as _, ProcessCGroups};

    use super::*;

    #[test]
    fn only_a_delegated_service_becomes_the_parent() {
        const UNIT: &str = "system.slice/sandkeeper-agent.service";
        for (groups, is_delegated) in [
            ("0::/UNIT/agent", true),
            ("0::/UNIT", false),
            ("0::/../UNIT/agent", false),
            ("0::/user.slice/user-0.slice/session-1.scope", false),
            ("0::/agent", false),
            ("0::/", false),
            ("4:memory:/UNIT\n3:cpu,cpuacct:/UNIT\n2:pids:/UNIT\n0::/UNIT", true),
            ("4:memory:/UNIT/agent\n3:cpu,cpuacct:/UNIT/agent\n2:pids:/UNIT/agent", true),
            // Without delegation, a service has groups only for accounting.
            ("4:memory:/UNIT\n3:cpu,cpuacct:/\n2:pids:/UNIT\n0::/UNIT/agent", false),
            ("4:memory:/\n3:cpu:/\n2:pids:/", false),
        ] {
            let own = ProcessCGroups::from_read(groups.replace("UNIT", UNIT).as_bytes()).unwrap();
            assert_eq!(delegated(&own.0), is_delegated.then(|| PathBuf::from(UNIT)), "{groups}");
        }
    }
}
