//! The cluster's control nodes, as `cluster status` sees them, and its agents.

use std::path::Path;

use sandkeeper_cli_base::context::{Context, Globals};
use sandkeeper_cli_base::error::{CliError, advice};
use sandkeeper_cli_base::human;
use sandkeeper_client::{ClientError, v1};
use sandkeeper_commands::cluster::backup_schedule;
use sandkeeper_commands::cluster::health::Health;
use sandkeeper_commands::cluster::{security, status};
use sandkeeper_commands::nodes::Survey;
use sandkeeper_commands::nodes::problem::{Kind, Problem};
use sandkeeper_pki::files::{CA, CERTIFICATE, KEY};
use sandkeeper_setup::layout::ADMIN;
use sandkeeper_system::unix_time;

use super::agents;
use super::connections::former_member;
use super::finding::{Finding, HARDEN, QUORUM, Status, reason};
use super::probe::Prober;
use super::services::Installation;

const BACKUPS: &str = "backups";
const SAVED_KEYS: &str = "saved-keys";
const HARDENING: &str = "hardening";
/// The threshold of the alert on clock skew.
const MAX_SKEW_SECONDS: f64 = 1.0;

/// The result of the checks.
#[derive(Default)]
pub struct Checked {
    pub findings: Vec<Finding>,
    pub facts: Facts,
}

/// What the cluster has reported. It has no sandboxes.
#[derive(Default)]
pub struct Facts {
    pub nodes: Vec<v1::GetStatusResponse>,
    pub agents: Vec<v1::Agent>,
}

impl From<Finding> for Checked {
    fn from(finding: Finding) -> Self {
        Self { findings: vec![finding], facts: Facts::default() }
    }
}

/// `is_required`: the user has asked for the cluster, so its absence is an error. Fails only for invalid options.
pub async fn check(
    mut globals: Globals,
    installation: &Installation,
    is_required: bool,
    prober: Prober,
) -> Result<Checked, CliError> {
    let skipped = |message: &str, remedy: &str| {
        Checked::from(Finding::new(
            "access",
            if is_required { Status::Error } else { Status::Note },
            message,
            remedy,
        ))
    };
    // This machine's credentials go only to this machine's cluster.
    if globals.servers.is_empty() && installation.exists {
        globals.servers = installation.services.iter().flat_map(|service| service.servers.clone()).collect();
        globals.servers.sort();
        globals.servers.dedup();
        let is_open = installation.services.first().is_some_and(|service| !service.uses_tls);
        if !is_open && !globals.credentials.authenticates() {
            let file = |name: &str| Path::new(ADMIN).join(name);
            if globals.servers.is_empty() || !installation.has_admin {
                let remedy = "Run `sandkeeper doctor cluster` with an admin's credentials.";
                return Ok(skipped("the cluster was not checked, because no credentials are set", remedy));
            }
            globals.credentials.ca_file = Some(file(CA));
            globals.credentials.cert_file = Some(file(CERTIFICATE));
            globals.credentials.key_file = Some(file(KEY));
        }
    }
    let is_optional = !is_required && !installation.exists && globals.servers.is_empty();
    let context = Context::connect(globals).await?;
    if is_optional && prober.connect(&context.globals().servers().concat()).await.is_err() {
        let remedy = "Start one with `sandkeeper dev`, or set --servers or SANDKEEPER_SERVERS.";
        return Ok(skipped("no cluster is set, and none runs on the default port", remedy));
    }
    let health = match Survey::take(&context).await {
        Ok(survey) if survey.is_reduced() => Health::check_reduced(survey).await,
        Ok(survey) => Health::check(survey).await,
        Err(error) => return Ok(no_response(&error).into()),
    };
    let mut findings = nodes(&health, unix_time::now_nanos());
    let mut facts = Facts {
        nodes: health.nodes.iter().flat_map(|node| &node.result).cloned().collect(),
        agents: Vec::new(),
    };
    if health.has_quorum {
        let listed = context.client.list_agents(context.read()).await.map(|listed| listed.agents);
        facts.agents = listed.as_ref().cloned().unwrap_or_default();
        findings.extend(agents::health(listed));
        findings.extend(agents::devices(&facts.agents));
        // A caller who may not list the agents may not read these either, and has a note about that.
        if let Ok(quotas) = context.client.get_quota("", context.read()).await {
            findings.extend(agents::reservations(&facts.agents, &quotas));
        }
        findings.extend(context.client.get_protection().await.ok().as_ref().and_then(saved_keys));
    }
    Ok(Checked { findings, facts })
}

fn no_response(error: &CliError) -> Finding {
    const CHECK: &str = "Check --servers, and run `sudo sandkeeper doctor host` on the control nodes.";
    match error {
        CliError::Client(error @ ClientError::Refused(_)) => {
            Finding::new("access", Status::Error, error.to_string(), advice(error).unwrap_or(CHECK))
        }
        CliError::Client(error) => Finding::new(QUORUM, Status::Error, error.to_string(), CHECK),
        error => Finding::new(QUORUM, Status::Error, reason(error), CHECK),
    }
}

fn nodes(health: &Health, now: i64) -> Vec<Finding> {
    let responses: Vec<_> = health.nodes.iter().flat_map(|node| &node.result).collect();
    let mut findings = Vec::new();
    if health.has_quorum {
        let all = human::count(health.nodes.len(), "control node");
        findings.push(Finding::ok(
            QUORUM,
            format!("the cluster has a leader; {} of {all} responded", responses.len()),
        ));
    }
    for problem in &health.problems {
        // Settings may keep the address of a node that has left, which is harmless while the cluster has a quorum.
        let is_member = health.nodes.iter().any(|node| node.name == problem.node);
        if health.has_quorum && problem.kind == Kind::Unreachable && !is_member {
            findings.push(former_member(&problem.node));
        } else {
            findings.push(to_finding(problem));
        }
    }
    findings.extend(security::warnings(&health.nodes, now).iter().map(to_finding));
    findings.extend(status::delay_warning(&health.nodes).as_ref().map(to_finding));
    let leader = responses.iter().find(|node| node.state == "leader");
    if leader
        .is_some_and(|node| node.members.iter().filter(|it| it.role() == v1::MemberRole::Voter).count() == 2)
    {
        let message = "the cluster has two voters, so it stops if either fails";
        findings.push(Finding::new("nodes", Status::Warning, message, "Add a third control node."));
    }
    for (name, skew) in status::skews(&health.nodes) {
        if skew.abs() > MAX_SKEW_SECONDS {
            let message = format!("the clock of {name} is off by {}", human::skew(skew));
            findings.push(Finding::new(
                "clock",
                Status::Warning,
                message,
                "Run `timedatectl set-ntp true` there.",
            ));
        }
    }
    if let Some(error) =
        leader.and_then(|node| node.time_error_seconds).filter(|error| error.abs() > MAX_SKEW_SECONDS)
    {
        let message =
            format!("the cluster's time differs from most voters' clocks by {}", human::skew(error));
        let remedy = "The leader corrects it once most voters' clocks agree, from cluster version 19 on. Synchronize them, \
            and finish any upgrade.";
        findings.push(Finding::new("clock", Status::Warning, message, remedy));
    }
    if let Some(note) = status::pending_upgrade(&health.nodes) {
        findings.push(Finding::new("upgrade", Status::Warning, "an upgrade is unfinished", note));
    }
    if let Some(note) = responses.first().copied().and_then(status::restore_note) {
        findings.push(Finding::new("restore", Status::Warning, "a restore is unfinished", note.trim()));
    }
    for node in
        health.nodes.iter().filter(|node| node.result.as_ref().is_ok_and(|status| status.lacks_hardening))
    {
        let message = format!("the cluster is hardened, but the control node {} is not", node.name);
        findings.push(Finding::new(HARDENING, Status::Warning, message, HARDEN));
    }
    findings.extend(backups(health, now));
    findings
}

fn saved_keys(protection: &v1::GetProtectionResponse) -> Option<Finding> {
    if protection.saved_root.is_empty() {
        return None;
    }
    if protection.saved_root == protection.root {
        return Some(Finding::ok(SAVED_KEYS, "the saved CA directory restores every backup"));
    }
    Some(Finding::new(
        SAVED_KEYS,
        Status::Error,
        "the CA has been rotated, so the saved keys are out of date",
        "Save the CA directory that the rotation has updated, and run `sandkeeper tls confirm-saved` with that copy.",
    ))
}

fn backups(health: &Health, now: i64) -> Vec<Finding> {
    let Some(status) = backup_schedule::status_of(&health.nodes) else { return Vec::new() };
    let mut findings: Vec<_> = backup_schedule::warnings(&health.nodes).iter().map(to_finding).collect();
    match backup_schedule::summary(status, now) {
        Some(summary) if findings.is_empty() => findings.push(Finding::ok(BACKUPS, summary)),
        Some(summary) => findings[0].message.extend(["; ", &summary]),
        None if findings.is_empty() => {
            let remedy = "To keep its state, run `sandkeeper cluster backup-schedule --store URL`.";
            findings.push(Finding::new(BACKUPS, Status::Note, "this local cluster takes no backups", remedy));
        }
        None => {}
    }
    findings
}

fn to_finding(problem: &Problem) -> Finding {
    let (check, status) = match problem.kind {
        Kind::NoQuorum | Kind::NoCluster => (QUORUM, Status::Error),
        Kind::Unreachable | Kind::NotReady | Kind::Diverged => ("nodes", Status::Error),
        Kind::WrongNode | Kind::InvalidAddress | Kind::Inconclusive | Kind::Distant => {
            ("nodes", Status::Warning)
        }
        Kind::Backups => (BACKUPS, Status::Warning),
        Kind::DiskLow => ("disk", Status::Error),
        Kind::CertificateExpiring => ("certificate", Status::Warning),
        Kind::Exposed | Kind::SecretsKeysDiffer | Kind::AgentsWithoutCertificate => {
            ("security", Status::Warning)
        }
    };
    let fallback = match problem.kind {
        Kind::WrongNode => "Remove the address from --servers.",
        Kind::NoQuorum | Kind::NoCluster => {
            "Start the missing control nodes, and open their peer ports to each other."
        }
        _ => "Run `sudo sandkeeper doctor host` on that machine.",
    };
    // A message of several sentences ends with its remedy.
    let (message, remedy) = problem.message.rsplit_once(". ").unwrap_or((problem.message.as_str(), fallback));
    Finding::new(check, status, message, remedy)
}
