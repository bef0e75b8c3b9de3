//! How agents are displayed.

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1;
use sandkeeper_vocabulary::capabilities::MACHINE_PREFIX;

const BUSY: &str = "its real use of CPU or memory is high, so placement prefers other agents";

/// READY or LOST, followed by the cordon, drain, recovery, store, pressure and load flags that apply.
fn status(agent: &v1::Agent) -> String {
    let status = agent.status().as_str_name().trim_start_matches("AGENT_STATUS_");
    let is_occupied = agent.allocated.is_some_and(|allocated| allocated.slots > 0)
        || agent.pinned_volumes > 0
        || agent.pinned_layers > 0;
    let cordoned = match (&agent.drain, is_occupied) {
        (Some(_), true) => ",DRAINING",
        (Some(_), false) => ",DRAINED",
        (None, _) if agent.cordoned => ",CORDONED",
        (None, _) => "",
    };
    let paused = if agent.recovery_paused { ",RECOVERY-PAUSED" } else { "" };
    let store = if agent.store_error.is_empty() { "" } else { ",NO-STORE" };
    let mut flags = vec![format!("{status}{cordoned}{paused}{store}")];
    flags.extend(agent.pressure.iter().map(|resource| format!("{}-PRESSURE", resource.to_uppercase())));
    flags.extend(agent.busy.then(|| "BUSY".to_owned()));
    flags.join(",")
}

/// Whether the agent has declared this feature.
pub fn has_feature(agent: &v1::Agent, name: &str) -> bool {
    agent.capabilities.iter().flat_map(|declared| &declared.features).any(|feature| feature == name)
}

/// A table of agents with their allocated and total capacity.
pub fn rows(agents: &[v1::Agent]) -> String {
    let with_disk = agents.iter().any(|agent| agent.total.is_some_and(|total| total.disk_bytes > 0));
    let with_hardening = agents.iter().any(|agent| agent.lacks_hardening);
    let with_devices = agents.iter().any(|agent| !agent.devices.is_empty());
    let row = |agent: &v1::Agent| {
        let total = agent.total.unwrap_or_default();
        let used = agent.allocated.unwrap_or_default();
        let mut row = vec![
            agent.agent_id.clone(),
            status(agent),
            agent.pool.clone(),
            agent.runtime.clone(),
            format!("{}/{}", used.slots, total.slots),
            format!("{}/{}", human::cpu(used.cpu_millis), human::cpu(total.cpu_millis)),
            format!("{}/{}", human::bytes(used.memory_bytes), human::bytes(total.memory_bytes)),
        ];
        row.extend(
            with_disk
                .then(|| format!("{}/{}", human::bytes(used.disk_bytes), human::bytes(total.disk_bytes))),
        );
        row.extend([human::pairs(&agent.labels), agent.version.clone()]);
        row.extend(with_hardening.then(|| if agent.lacks_hardening { "no" } else { "yes" }.to_owned()));
        row.extend(with_devices.then(|| count_devices(&agent.devices)));
        row
    };
    let mut header = vec!["AGENT", "STATUS", "POOL", "RUNTIME", "SLOTS", "CPU", "MEMORY"];
    header.extend(with_disk.then_some("DISK"));
    header.extend(["LABELS", "VERSION"]);
    header.extend(with_hardening.then_some("HARDENED"));
    header.extend(with_devices.then_some("DEVICES"));
    output::table(&header, agents.iter().map(row))
}

/// The fields of an agent that are set, one per line.
pub fn details(agent: &v1::Agent) -> String {
    let capacity = |capacity: Option<v1::Capacity>| {
        let capacity = capacity.unwrap_or_default();
        let cpu = human::cpu(capacity.cpu_millis);
        let memory = human::bytes(capacity.memory_bytes);
        let disk = match agent.total.unwrap_or_default().disk_bytes {
            0 => String::new(),
            _ => format!(", {} disk", human::bytes(capacity.disk_bytes)),
        };
        format!("{} slots, {cpu} CPU, {memory}{disk}", capacity.slots)
    };
    let incarnation = agent.incarnation.clone().unwrap_or_default();
    let capabilities = agent.capabilities.clone().unwrap_or_default();
    let accelerator = match (has_feature(agent, "kvm"), has_feature(agent, "tcg")) {
        (true, _) => "KVM",
        (_, true) => "TCG (emulated; the agent's log says why KVM is not used)",
        _ => "",
    };
    let (machine, features): (Vec<&str>, Vec<&str>) = capabilities
        .features
        .iter()
        .map(String::as_str)
        .partition(|feature| feature.starts_with(MACHINE_PREFIX));
    let session = if agent.connected { agent.connection_id.clone() } else { "none".to_owned() };
    let rows = [
        ("agent", agent.agent_id.clone()),
        ("status", status(agent)),
        ("reason", agent.reason.clone()),
        ("lost since", if agent.lost_since == 0 { String::new() } else { human::moment(agent.lost_since) }),
        ("drain", agent.drain.as_ref().map_or_else(String::new, describe_drain)),
        ("hardened", if agent.lacks_hardening { "no, although the cluster is" } else { "" }.to_owned()),
        ("busy", if agent.busy { BUSY } else { "" }.to_owned()),
        ("store error", agent.store_error.clone()),
        ("tunnel error", agent.tunnel_error.clone()),
        ("pool", agent.pool.clone()),
        ("labels", human::pairs(&agent.labels)),
        ("runtime", agent.runtime.clone()),
        ("accelerator", accelerator.to_owned()),
        ("machine", machine.join(", ").replace(MACHINE_PREFIX, "")),
        ("capabilities", features.join(", ")),
        ("runtime classes", capabilities.runtime_classes.join(", ")),
        ("host directories", agent.host_dirs.iter().map(describe_host_dir).collect::<Vec<_>>().join(", ")),
        ("devices", agent.devices.iter().map(describe_device).collect::<Vec<_>>().join("\n")),
        ("device errors", agent.device_errors.join("\n")),
        ("host", agent.host.clone()),
        ("total", capacity(agent.total)),
        ("allocated", capacity(agent.allocated)),
        ("free", capacity(agent.free)),
        ("pinned volumes", human::number_or_none(agent.pinned_volumes)),
        (
            "uncopied containers",
            if agent.pinned_layers == 0 { String::new() } else { agent.pinned_layers.to_string() },
        ),
        ("version", agent.version.clone()),
        ("ledger", incarnation.ledger_id),
        ("start", incarnation.start.to_string()),
        ("session here", session),
        ("revision", agent.revision.to_string()),
    ];
    output::fields(rows.into_iter().filter(|(_, value)| !value.is_empty() && value != human::NONE))
}

/// `HELD/OFFERED`.
fn count_devices(devices: &[v1::Device]) -> String {
    if devices.is_empty() {
        return human::NONE.to_owned();
    }
    let held = devices.iter().filter(|device| !device.sandbox_id.is_empty()).count();
    let offered = devices.iter().filter(|device| !device.missing).count();
    format!("{held}/{offered}")
}

fn describe_device(device: &v1::Device) -> String {
    let v1::Device { name, sandbox_id, sandbox, missing } = device;
    let missing = if *missing { "missing, " } else { "" };
    match (sandbox_id.as_str(), sandbox.as_str()) {
        ("", _) => format!("{name} ({missing}free)"),
        (holder, "") | (_, holder) => format!("{name} ({missing}held by {holder})"),
    }
}

fn describe_host_dir(dir: &v1::HostDir) -> String {
    let access = if dir.writable { "writable" } else { "read-only" };
    format!("{} ({access} for {})", dir.name, dir.namespaces.join(", "))
}

pub(crate) fn describe_drain(drain: &v1::Drain) -> String {
    let since = human::moment(drain.since);
    let deadline = match (drain.deadline, drain.terminate) {
        (0, _) => "no deadline".to_owned(),
        (at, true) => format!("remaining sandboxes are stopped at {}", human::moment(at)),
        (at, false) => format!("waiting until {}", human::moment(at)),
    };
    format!("since {since}, {deadline}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_shows_what_happens_at_its_deadline() {
        let drain = |terminate| describe_drain(&v1::Drain { since: 1, deadline: 2, terminate });
        assert!(drain(true).contains("remaining sandboxes are stopped at 1970"));
        assert!(drain(false).contains("waiting until 1970"));
    }

    #[test]
    fn an_agent_shows_its_devices_with_their_holders() {
        let device = |index: u8, holder: &str, missing| v1::Device {
            name: format!("a.test/gpu={index}"),
            sandbox_id: holder.replace('/', "-"),
            sandbox: holder.into(),
            missing,
        };
        let agent = v1::Agent {
            status: v1::AgentStatus::Ready.into(),
            devices: vec![
                device(0, "", false),
                device(1, "ml/a", false),
                device(2, "ml/b", true),
                device(3, "", false),
            ],
            device_errors: vec!["/etc/cdi/b.yaml is damaged".into()],
            busy: true,
            ..Default::default()
        };
        let shown = details(&agent);
        for part in [
            "READY,BUSY",
            BUSY,
            "a.test/gpu=0 (free)\n",
            "a.test/gpu=1 (held by ml/a)\n",
            "a.test/gpu=2 (missing, held by ml/b)\n",
            "device errors   /etc/cdi/b.yaml is damaged\n",
        ] {
            assert!(shown.contains(part), "{shown}");
        }
        let table = rows(&[agent, v1::Agent::default()]);
        let last_column: Vec<_> = table.lines().filter_map(|line| line.split_whitespace().last()).collect();
        assert_eq!(last_column, ["DEVICES", "2/3", "-"]);
    }

    #[test]
    fn agents_show_allocated_and_total_capacity() {
        let agent = v1::Agent {
            agent_id: "agent-1".into(),
            status: v1::AgentStatus::Ready.into(),
            cordoned: true,
            total: Some(v1::Capacity { slots: 4, cpu_millis: 2000, memory_bytes: 1 << 30, disk_bytes: 0 }),
            allocated: Some(v1::Capacity {
                slots: 1,
                cpu_millis: 500,
                memory_bytes: 64 << 20,
                disk_bytes: 0,
            }),
            pool: "default".into(),
            runtime: "process".into(),
            version: "0.1.0".into(),
            ..Default::default()
        };
        insta::assert_snapshot!(rows(std::slice::from_ref(&agent)), @r"
        AGENT     STATUS           POOL      RUNTIME   SLOTS   CPU     MEMORY       LABELS   VERSION
        agent-1   READY,CORDONED   default   process   1/4     0.5/2   64MiB/1GiB   -        0.1.0
        ");
        assert!(details(&agent).contains("session here   none"));
        let capabilities = v1::Capabilities {
            features: vec!["images".into()],
            runtime_classes: vec!["gvisor".into(), "runc".into()],
        };
        let declared = details(&v1::Agent { capabilities: Some(capabilities), ..agent.clone() });
        assert!(
            declared.contains("capabilities      images\nruntime classes   gvisor, runc\n"),
            "{declared}"
        );
        let features = ["machine=qemu-7.2/microvm", "tcg"].map(String::from).to_vec();
        let capabilities = Some(v1::Capabilities { features, ..Default::default() });
        let emulating = details(&v1::Agent { capabilities, ..agent.clone() });
        for expected in ["accelerator    TCG (", "machine        qemu-7.2/microvm\ncapabilities   tcg\n"] {
            assert!(emulating.contains(expected), "{emulating}");
        }
        let drain = v1::Drain { since: 1_700_000_000_000_000_000, deadline: 0, terminate: false };
        let draining = v1::Agent { drain: Some(drain), ..agent.clone() };
        assert!(rows(std::slice::from_ref(&draining)).contains("READY,DRAINING "));
        assert!(details(&draining).contains("since 2023-11-14 22:13:20.000Z, no deadline"));
        let drained = v1::Agent { allocated: None, ..draining };
        assert!(rows(std::slice::from_ref(&drained)).contains("READY,DRAINED "));
        let total = Some(v1::Capacity { disk_bytes: 8 << 30, ..Default::default() });
        let uploading = rows(&[v1::Agent { pinned_volumes: 1, total, ..drained }]);
        assert!(uploading.contains("READY,DRAINING ") && uploading.contains(" 0B/8GiB "), "{uploading}");
        assert!(!details(&agent).contains("lost since"));
        let lost = v1::Agent {
            status: v1::AgentStatus::Lost.into(),
            cordoned: false,
            lost_since: 1_700_000_000_000_000_000,
            recovery_paused: true,
            ..agent
        };
        let told = details(&lost);
        assert!(told.contains("LOST,RECOVERY-PAUSED") && told.contains("2023-11-14 22:13:20"), "{told}");
    }
}
