//! The findings about the cluster's agents. Pure.

use sandkeeper_cli_base::human;
use sandkeeper_client::{ClientError, Code, v1};
use sandkeeper_commands::fleet::agent_view::has_feature;
use sandkeeper_commands::namespace::ratios::Ratios;
use sandkeeper_vocabulary::capabilities::{ENFORCED_RESERVATIONS, RESERVATIONS};

use super::finding::{Finding, HARDEN, Status};

/// A finding names at most this many agents.
const MAX_NAMED_AGENTS: usize = 5;

/// Collects the findings of one check.
struct Check<'a> {
    name: &'static str,
    agents: &'a [v1::Agent],
    findings: Vec<Finding>,
}

impl<'a> Check<'a> {
    fn new(name: &'static str, agents: &'a [v1::Agent]) -> Self {
        Self { name, agents, findings: Vec::new() }
    }

    /// Adds a finding if any agent is affected. `detail` returns what follows the name of such an agent.
    fn add(
        &mut self,
        status: Status,
        what: &str,
        remedy: &str,
        detail: &dyn Fn(&v1::Agent) -> Option<String>,
    ) {
        let mut affected =
            self.agents.iter().filter_map(|agent| Some(format!("{}{}", agent.agent_id, detail(agent)?)));
        let mut names: Vec<_> = affected.by_ref().take(MAX_NAMED_AGENTS).collect();
        if let more @ 1.. = affected.count() {
            names.push(format!("and {more} more"));
        }
        if !names.is_empty() {
            self.findings.push(Finding::new(
                self.name,
                status,
                format!("{what}: {}", names.join(", ")),
                remedy,
            ));
        }
    }
}

/// Whether the agents take new sandboxes, and what is wrong with them.
pub fn health(listed: Result<Vec<v1::Agent>, ClientError>) -> Vec<Finding> {
    let agents = match listed {
        Ok(agents) => agents,
        Err(error) => {
            let (status, remedy) = match error.code() {
                Some(Code::PermissionDenied) => (Status::Note, "Ask an admin to run `sandkeeper doctor`."),
                _ => (Status::Error, "Try again with a longer --deadline."),
            };
            return vec![Finding::new("agents", status, format!("not checked: {error}"), remedy)];
        }
    };
    let is_lost = |agent: &v1::Agent| agent.status() == v1::AgentStatus::Lost;
    let usable = agents.iter().filter(|it| !is_lost(it) && !it.cordoned && it.pressure.is_empty()).count();
    let mut check = Check::new("agents", &agents);
    check.findings.push(if usable == 0 {
        Finding::new(
            "agents",
            Status::Error,
            "no agent takes new sandboxes",
            "Start an agent, or repair one.",
        )
    } else {
        Finding::ok(
            "agents",
            format!("{usable} of {} can take new sandboxes", human::count(agents.len(), "agent")),
        )
    });
    let remedy =
        "Run `sudo sandkeeper doctor host` there, or `sandkeeper agents remove NAME` if the machine is gone.";
    check.add(Status::Error, "lost", remedy, &|it| is_lost(it).then(String::new));
    let remedy = "Repair the network, or run `sandkeeper agents recover NAME` if the machine is gone.";
    check.add(Status::Error, "recovery is paused", remedy, &|it| it.recovery_paused.then(String::new));
    let remedy = "Check the store, and its URL and credentials: on the control nodes if they relay, or else on the agent.";
    check.add(Status::Error, "cannot use the volume store", remedy, &|it| in_brackets(&it.store_error));
    let remedy = "Free that resource on the machine, or stop some of its sandboxes.";
    check.add(Status::Warning, "under pressure", remedy, &|it| in_brackets(&it.pressure.join(", ")));
    let remedy = "After the maintenance, run `sandkeeper agents uncordon NAME`.";
    check.add(Status::Note, "cordoned", remedy, &|it| it.cordoned.then(String::new));
    let remedy = format!("{HARDEN} An agent from before release 0.5.0 always counts, so upgrade it.");
    let what = "not hardened, although the cluster is, so their sandboxes may have the host's root";
    check.add(Status::Warning, what, &remedy, &|it| it.lacks_hardening.then(String::new));
    check.findings
}

/// The agents that cannot honour the overcommit ratios of the quotas.
pub fn reservations(agents: &[v1::Agent], quotas: &v1::GetQuotaResponse) -> Vec<Finding> {
    let mut all = quotas.quotas.iter().chain(&quotas.default_quota);
    if all.all(|quota| Ratios::if_overcommitted(quota).is_none()) {
        return Vec::new();
    }
    let mut check = Check::new("reservations", agents);
    let what = "a quota overcommits, but these agents cannot enforce reservations, so one sandbox can starve the others";
    let remedy = "Run each agent as root, or delegate the cpu and memory controllers of cgroup v2 to it. \
        `sandkeeper doctor host` there shows what is missing.";
    check.add(Status::Warning, what, remedy, &|it| {
        (has_feature(it, RESERVATIONS) && !has_feature(it, ENFORCED_RESERVATIONS)).then(String::new)
    });
    let what = "a quota overcommits, but these agents reserve every limit in full";
    let remedy = "Upgrade them, and replace the runtime containerd with oci.";
    check.add(Status::Note, what, remedy, &|it| (!has_feature(it, RESERVATIONS)).then(String::new));
    check.findings
}

/// The devices that agents cannot offer.
pub fn devices(agents: &[v1::Agent]) -> Vec<Finding> {
    let mut check = Check::new("devices", agents);
    let remedy = "Repair the CDI file or the driver there, which needs no restart. `sandkeeper agents get NAME` lists \
        all errors.";
    check.add(Status::Warning, "cannot offer some devices", remedy, &|it| {
        in_brackets(it.device_errors.first()?)
    });
    let remedy = "Repair the device, or stop its sandbox. `sandkeeper agents get NAME` names that sandbox.";
    check.add(Status::Warning, "a device that a sandbox holds is missing", remedy, &|it| {
        in_brackets(&it.devices.iter().find(|device| device.missing)?.name)
    });
    check.findings
}

fn in_brackets(detail: &str) -> Option<String> {
    (!detail.is_empty()).then(|| format!(" ({detail})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(name: &str, features: &[&str]) -> v1::Agent {
        let features = features.iter().map(ToString::to_string).collect();
        let capabilities = Some(v1::Capabilities { features, ..Default::default() });
        v1::Agent { agent_id: name.into(), capabilities, ..Default::default() }
    }

    /// The status of each finding, with the agents that it names.
    fn affected(findings: &[Finding]) -> Vec<(Status, &str)> {
        findings.iter().map(|finding| (finding.status, finding.message.split_once(": ").unwrap().1)).collect()
    }

    #[test]
    fn reservations_are_checked_only_if_a_quota_overcommits() {
        let agents = [
            agent("old", &[]),
            agent("rootless", &[RESERVATIONS]),
            agent("good", &[RESERVATIONS, ENFORCED_RESERVATIONS]),
        ];
        let quota = |millis| v1::Quota {
            rules: Some(v1::SandboxRules { cpu_overcommit_millis: Some(millis), ..Default::default() }),
            ..Default::default()
        };
        let in_full = v1::GetQuotaResponse { quotas: vec![quota(1000)], ..Default::default() };
        assert!(reservations(&agents, &in_full).is_empty());
        for quotas in [
            v1::GetQuotaResponse { quotas: vec![quota(1000), quota(1001)], ..Default::default() },
            v1::GetQuotaResponse { default_quota: Some(quota(2000)), ..Default::default() },
        ] {
            let findings = reservations(&agents, &quotas);
            assert_eq!(affected(&findings), [(Status::Warning, "rootless"), (Status::Note, "old")]);
        }
    }

    #[test]
    fn damaged_files_and_missing_devices_are_named() {
        let device = |missing| v1::Device { name: "a.test/gpu=0".into(), missing, ..Default::default() };
        let agents = [
            v1::Agent { devices: vec![device(false)], ..agent("a", &[]) },
            v1::Agent { device_errors: vec!["b.yaml is damaged".into()], ..agent("b", &[]) },
            v1::Agent { devices: vec![device(true)], ..agent("c", &[]) },
        ];
        assert_eq!(
            affected(&devices(&agents)),
            [(Status::Warning, "b (b.yaml is damaged)"), (Status::Warning, "c (a.test/gpu=0)")]
        );
    }
}
