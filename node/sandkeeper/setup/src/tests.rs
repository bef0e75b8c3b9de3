//! Tests of the planning. `cluster-tests/tests/scripts/setup/run` tests the rest under systemd.

use std::collections::BTreeMap;

use anyhow::Result;
use clap::Parser;

use crate::args::SetupArgs;
use crate::choices::{Choices, Role};
use crate::facts::Facts;
use crate::layout::{DRAIN_UNIT, RECORD, SITE_ENV, SITE_RECORD, STORE_ENV, Service};
use crate::member::Member;
use crate::plan::{Action, Plan};
use crate::report;

const WORKER: &str = "--join a:7600 --role agent --join-token skj_x";
const AGENT_UNIT: &str = "/etc/systemd/system/sandkeeper-agent.service.d/site.conf";

#[derive(Parser)]
struct Line {
    #[command(flatten)]
    args: SetupArgs,
}

struct Machine {
    facts: Facts,
    files: BTreeMap<String, String>,
}

impl Machine {
    fn new() -> Self {
        let facts = Facts {
            host_name: "One.example.com".to_owned(),
            address: Some("10.0.0.1".to_owned()),
            cpu_millis: 4000,
            memory_bytes: 10 << 30,
            ..Facts::default()
        };
        Self { facts, files: BTreeMap::new() }
    }

    fn plan(&self, flags: &str) -> Result<(Choices, Plan)> {
        let args = Line::try_parse_from(format!("setup {flags}").split_whitespace())?.args;
        let files = |path: &str| anyhow::Ok(self.files.get(path).cloned());
        let earlier = Choices::earlier(&args, &self.facts, &files)?;
        let mut choices = Choices::resolve(&args, &self.facts, earlier.as_ref())?;
        let applied =
            args.site.agent_settings().and_then(|agent| args.site.apply(agent.as_ref(), &mut choices.site));
        applied.map_err(|error| anyhow::anyhow!(error.message().unwrap()))?;
        let plan = Plan::new(&choices, earlier.as_ref(), &self.facts, &files)?;
        Ok((choices, plan))
    }

    /// Returns the paths that it has written.
    fn set_up(&mut self, flags: &str) -> Vec<String> {
        let (choices, mut plan) = self.plan(flags).unwrap();
        plan.files.retain(|file| file.action == Action::Write);
        self.facts.has_data = true;
        self.put(RECORD, &serde_json::to_string(&choices).unwrap());
        self.put(SITE_RECORD, &serde_json::to_string(&choices.site).unwrap());
        self.files.extend(plan.files.iter().map(|file| (file.path.clone(), file.text.clone())));
        plan.files.into_iter().map(|file| file.path).collect()
    }

    fn put(&mut self, path: &str, text: &str) {
        self.files.insert(path.to_owned(), text.to_owned());
    }

    fn refuses(&self, flags: &str, reason: &str) {
        let error = self.plan(flags).err().expect(flags).to_string();
        assert!(error.contains(reason), "{flags}: {error}");
    }
}

#[test]
fn a_repeat_writes_only_what_its_flags_change() {
    let mut machine = Machine::new();
    machine.set_up("--gateway-port 8443");
    assert!(machine.set_up("").is_empty());
    assert_eq!(machine.set_up("--domain a.example"), [Service::GATEWAY.settings]);
    assert!(machine.files[Service::GATEWAY.settings].contains("domain = \"a.example:8443\""));
    for flags in ["--name two", "--no-agent"] {
        machine.refuses(flags, "already one at 10.0.0.1");
    }
}

#[test]
fn a_machine_follows_a_new_address() {
    let mut machine = Machine::new();
    machine.set_up("");
    let record =
        machine.files[RECORD].replace("\"members\":[]", r#""members":[["10.0.0.1:7600","10.0.0.1:7601"]]"#);
    machine.put(RECORD, &record);
    machine.set_up("");
    machine.set_up("--host 10.0.0.9 --join [fd00::2]:7600");
    assert!(
        machine.files[Service::SERVER.settings].contains(r#"join = ["[fd00::2]:7601", "10.0.0.9:7601"]"#)
    );
    assert!(machine.files.values().all(|text| !text.contains("10.0.0.1")));
}

#[test]
fn a_role_is_only_added() {
    let mut machine = Machine::new();
    machine.set_up(WORKER);
    machine.refuses("--role node --volume-store s3://bucket", "needs a token");
    assert!(!machine.files.contains_key(Service::SERVER.settings));
    machine.set_up("--role node --join-token skj_x --volume-store s3://bucket");
    for flags in ["", "--role node", "--role agent"] {
        assert_eq!(machine.plan(flags).unwrap().0.role, Role::NodeWithAgent, "{flags}");
    }
    let mut first = Machine::new();
    first.set_up("--no-agent");
    assert!(first.set_up("--role node,agent").iter().any(|path| path == Service::AGENT.settings));
}

#[test]
fn one_command_makes_workers_with_their_own_names_and_settings() {
    let mut machine = Machine::new();
    machine.refuses("--ephemeral", "only a worker");
    machine.facts.unique = "0a1b2c3d".to_owned();
    let flags = format!("{WORKER} --ephemeral --name spot --pool large --harden");
    assert!(machine.set_up(&flags).iter().any(|path| path.ends_with(DRAIN_UNIT)));
    for line in [
        "agent_id = \"spot-0a1b2c3d\"",
        "pool = \"large\"",
        "userns = true",
        "publish_address = \"127.0.0.1\"",
    ] {
        assert!(machine.files[Service::AGENT.settings].contains(line), "{line}");
    }
    machine.facts.unique = "ffffffff".to_owned();
    assert!(machine.set_up(&flags).is_empty());
    assert!(machine.files.values().all(|text| !text.contains("/usr/bin/sandkeeper")));
}

#[test]
fn a_worker_with_the_package_gets_only_its_settings() {
    let mut machine = Machine::new();
    machine.facts.has_package = true;
    machine.facts.store_variables.insert("AWS_SECRET_ACCESS_KEY".to_owned(), "hidden".to_owned());
    machine.put(Service::AGENT.settings, &Service::AGENT.example.replace("worker-1", "mine"));
    machine.refuses(WORKER, "move it away");
    machine.put(Service::AGENT.settings, Service::AGENT.example);
    assert_eq!(machine.set_up(WORKER), [Service::AGENT.settings, AGENT_UNIT]);
    for line in ["store_access = \"relay\"", "cpu = \"3600m\"", "memory = \"9216MiB\""] {
        assert!(machine.files[Service::AGENT.settings].contains(line), "{line}");
    }
}

#[test]
fn an_edited_file_is_kept_and_obeyed() {
    let mut machine = Machine::new();
    machine.set_up("");
    let edited = machine.files[Service::GATEWAY.settings].replace(":7607", ":9000");
    machine.put(Service::GATEWAY.settings, &edited);
    assert!(machine.set_up("").is_empty());
    assert_eq!(machine.plan("").unwrap().1.health(Service::GATEWAY).unwrap().port(), 9000);
    machine.refuses("--domain a.example", "set `domain = \"a.example\"` there");
    machine.put(Service::GATEWAY.settings, &format!("{edited}domain = 'a.example'\n"));
    assert!(machine.set_up("--domain a.example").is_empty());
}

#[test]
fn credentials_are_kept_and_never_printed() {
    let mut machine = Machine::new();
    let secret = ("AWS_SECRET_ACCESS_KEY".to_owned(), "hidden $\"".to_owned());
    machine
        .facts
        .store_variables
        .extend([secret.clone(), ("GOOGLE_API_KEY".to_owned(), "unrelated".to_owned())]);
    let (choices, plan) = machine.plan("--volume-store s3://bucket").unwrap();
    let text = report::dry_run(&choices, &machine.facts, &plan);
    assert!(text.contains(STORE_ENV) && !text.contains("hidden"), "{text}");
    machine.set_up("--volume-store s3://bucket");
    machine.facts.store_variables.clear();
    assert_eq!(machine.plan("").unwrap().1.store_variables, [secret]);
}

#[test]
fn a_member_without_its_data_forms_no_second_cluster() {
    let mut machine = Machine::new();
    machine.set_up(WORKER);
    machine.facts.has_data = false;
    machine.refuses("", "has no data");
    assert!(machine.set_up(WORKER).is_empty());
}

#[test]
fn addresses_are_refreshed_when_the_unknown_members_could_form_a_quorum() {
    let members = |hosts: &str| -> Vec<Member> {
        hosts.chars().map(|host| Member::at_host(&format!("10.0.0.{host}"))).collect()
    };
    let (mut choices, _) = Machine::new().plan("").unwrap();
    for (known, actual, is_due) in [
        ("1", "12", false),
        ("1", "123", true),
        ("2", "123", false),
        ("2", "134", true),
        ("2", "12345", true),
        ("123", "12345", false),
    ] {
        choices.members = members(known);
        assert_eq!(choices.misses_a_majority_of(&members(actual)), is_due, "{known} of {actual}");
    }
}

#[test]
fn bad_input_names_its_remedy() {
    let mut machine = Machine::new();
    machine.refuses("--join a:7600 --role agent", "needs a token");
    machine.refuses("--join-token skj_x", "needs --join");
    machine.refuses("--role agent", "both --join and --role");
    machine.refuses("--recover", "needs a control node");
    machine.refuses("--fenced", "required arguments");
    machine.refuses("--leave --dry-run", "cannot be used with");
    machine.refuses("--join a:7600 --role node --join-token skj_x", "a store that all of them can reach");
    machine.refuses(&format!("{WORKER} --volume-store s3://bucket"), "a worker needs none");
    machine.refuses("--volume-store /root/store", "cannot see /root");
    machine.refuses("--refresh --dry-run", "cannot be used with");
    machine.refuses("--host 0.0.0.0", "wildcard");
    machine.facts.address = None;
    machine.refuses("", "set --host");
    machine.facts.host_name = "localhost".to_owned();
    machine.refuses("", "set --name");
    machine.facts.has_data = true;
    machine.refuses("", "manual installation");
}

#[test]
fn a_proxy_is_remembered_and_only_root_can_read_its_password() {
    let mut machine = Machine::new();
    let flags = "--proxy http://me:hunter2'@proxy.test:3128 --no-proxy .corp.test";
    let (choices, plan) = machine.plan(flags).unwrap();
    assert!(!report::dry_run(&choices, &machine.facts, &plan).contains("hunter2"));
    assert!(plan.files.iter().all(|file| file.is_secret() == file.text.contains("hunter2")));
    machine.set_up(flags);
    assert!(!machine.files[RECORD].contains("hunter2"));
    assert!(machine.files[SITE_ENV].contains("HTTPS_PROXY='http://me:hunter2%27@proxy.test:3128'"));
    assert!(machine.files[SITE_ENV].contains(",.corp.test'"));
    assert!(machine.set_up("").is_empty());
    let written = machine.files[Service::AGENT.settings].clone();
    machine.put(Service::AGENT.settings, &format!("{written}slots = 3\n"));
    machine.refuses("--proxy=", "remove `network_proxy` there");
    machine.put(Service::AGENT.settings, &written);
    machine.set_up("--proxy=");
    assert!(machine.files.values().all(|text| !text.contains("proxy.test")));
}

#[test]
fn the_choice_to_keep_the_firewall_is_remembered() {
    let mut machine = Machine::new();
    for (flags, opens) in
        [("", true), ("--keep-firewall", false), ("", false), ("--keep-firewall=false", true)]
    {
        machine.set_up(flags);
        assert_eq!(machine.files[AGENT_UNIT].contains("OPEN_FIREWALL=true"), opens, "{flags}");
    }
}

#[test]
fn an_agents_settings_are_checked_and_copied() {
    let mut machine = Machine::new();
    let dir = tempfile::tempdir().unwrap();
    let flags = |text: &str| {
        std::fs::write(dir.path().join("extra.toml"), text).unwrap();
        format!("--agent-config {}/extra.toml", dir.path().display())
    };
    machine.refuses(&flags("\nslotz = 3"), "extra.toml:2: key `slotz`");
    machine.refuses(&flags("data_dir = '/srv'"), "remove it from the file");
    machine.set_up(&flags(
        "cpu = 1.5\nnetwork-nat = false\nregistry_config = 'logins.json'\n[labels]\nv = 1.10",
    ));
    let logins = format!("{}/logins.json", dir.path().display());
    drop(dir);
    assert!(machine.set_up("").is_empty());
    for line in ["cpu = 1.5", "network_nat = false", "v = \"1.10\"", &logins] {
        assert!(machine.files[Service::AGENT.settings].contains(line), "{line}");
    }
}

#[test]
fn errors_name_no_flag_that_setup_lacks() {
    let error = anyhow::anyhow!("choose another --network-subnet, set --host, or run `a --slots 1`");
    assert_eq!(
        sandkeeper_daemons::agent::name_settings::<SetupArgs>(error.into()).message().unwrap(),
        "error: choose another --agent-config's `network_subnet`, set --host, or run `a --slots 1`"
    );
}
