//! Egress rules by name, their changes, named secrets and the policies of namespaces.

use smol_str::SmolStr;

use super::*;
use crate::limits::*;
use crate::tests::volumes::golden::replay;

/// An entry with every event and tagged field of the version, and the snapshot chunks of its state.
const VERSION_14: &str = include_str!("../golden/version-14.hex");

fn proxy_agent(id: &str, default: NetworkMode) -> Command {
    let mut spec = capable_agent(id, 10);
    spec.capabilities.as_mut().unwrap().features.insert(Capabilities::EGRESS_NAMES.into());
    spec.networks.sort_by_key(|mode| *mode != default);
    Command::RegisterAgent(Box::new(spec))
}

fn with_proxy(default: NetworkMode) -> World {
    let mut world = World::new();
    world.must(proxy_agent("a1", default));
    world
}

fn list(text: &str) -> Vec<SmolStr> {
    text.split_whitespace().map(SmolStr::new).collect()
}

fn allow(text: &str) -> EgressChange {
    EgressChange { allow: Some(Some(list(text))), ..EgressChange::default() }
}

/// A header for each `KEY=SECRET`.
fn headers(text: &str) -> EgressChange {
    let header = |rule: &str| {
        let (key, secret) = rule.split_once('=').unwrap();
        EgressHeader { key: key.into(), rule: rule.into(), encoded: None, secrets: list(secret) }
    };
    EgressChange { headers: Some(text.split_whitespace().map(header).collect()), ..EgressChange::default() }
}

fn ruled(mut create: CreateSandbox, change: &EgressChange) -> CreateSandbox {
    create.spec.template = create.spec.template.with_egress(change, NetworkMode::Bridge).into();
    create
}

fn ruled_spec(change: &EgressChange) -> TemplateSpec {
    let mut spec = spec("serve");
    spec.instance.template = spec.instance.template.with_egress(change, NetworkMode::Bridge).into();
    spec
}

fn make(create: CreateSandbox) -> Command {
    Command::CreateSandbox(Box::new(create))
}

fn change(text: &str, change: EgressChange) -> Command {
    let update = SandboxUpdate { egress: Some(Box::new(change)), ..SandboxUpdate::default() };
    Command::UpdateSandbox { target: by_name(text), update }
}

fn egress(command: EgressCommand) -> Command {
    Command::Access(Box::new(AccessCommand::Egress(command)))
}

fn new_secret(name: &str) -> NewSecret {
    NewSecret {
        namespace: label("default"),
        name: name.into(),
        sealed: "sealed".into(),
        labels: [("for", "tests")].into(),
        replaces_labels: false,
        must_be_new: false,
        expected_id: None,
    }
}

fn set_secret(name: &str) -> Command {
    egress(EgressCommand::SetSecret(new_secret(name)))
}

fn delete_secret(name: &str) -> Command {
    egress(EgressCommand::DeleteSecret { namespace: label("default"), name: name.into() })
}

fn policy(namespace: &str, allow: Option<&str>) -> Command {
    let rules = allow.map(|text| EgressRules::new(Some(list(text)), list("10.0.0.0/8")));
    egress(EgressCommand::SetPolicy { namespace: label(namespace), rules })
}

fn authority(certificate: &str, key: &str) -> Command {
    egress(EgressCommand::SetAuthority(EgressAuthority {
        certificate: certificate.into(),
        sealed_key: key.into(),
    }))
}

impl World {
    fn digest_of(&self, text: &str) -> u64 {
        let chunks = self.state.snapshot_chunks().map(Ok::<_, !>);
        assert!(State::from_snapshot_chunks(chunks).unwrap() == self.state);
        let spec = &self.named(text).spec;
        self.state.egress_digest(&spec.name.namespace, &spec.template)
    }

    fn dependents(&self, secret: Option<&str>) -> usize {
        self.state.egress_dependents(&label("default"), secret).count()
    }
}

#[test]
fn names_need_version_14_and_a_capable_agent() {
    let named = || make(ruled(create("web"), &allow("pypi.org")));
    for command in [named(), set_secret("KEY"), policy("default", Some("")), change("web", allow(""))] {
        assert!(World::of_version(13).rejection(command).contains("version 14"));
    }
    let mut world = cluster(10);
    assert!(world.rejection(named()).contains("egress-names"));
    world.must(make(ruled(create("web"), &allow("10.0.0.0/8"))));
    assert!(world.rejection(change("web", allow(""))).contains("egress-names"));
    assert!(world.rejection(policy("default", Some(""))).contains("web is on agent a1"));
}

#[test]
fn under_any_rule_reverse_forwarding_needs_a_policy_that_permits_it() {
    let permit = || {
        let rules = EgressRules { reverse_forwarding: Some(()), ..EgressRules::default() };
        egress(EgressCommand::SetPolicy { namespace: label("default"), rules: Some(rules) })
    };
    assert!(World::of_version(17).rejection(permit()).contains("version 18"));
    let mut world = with_proxy(NetworkMode::Bridge);
    let is_allowed = |world: &World| world.state.allows_reverse_forwarding(&world.named("web"));
    let mut web = create("web");
    web.spec.template_mut().image = "debian".into();
    world.must(make(web));
    assert!(is_allowed(&world));
    for (command, expected) in [
        (policy("default", Some("pypi.org")), false),
        (policy("default", None), true),
        (change("web", allow("pypi.org")), false),
        (permit(), true),
        (policy("default", Some("pypi.org")), false),
        (permit(), true),
    ] {
        world.must(command);
        assert_eq!(is_allowed(&world), expected);
    }
    // This also checks that a snapshot keeps the permission.
    assert_ne!(world.digest_of("web"), 0);
}

#[test]
fn the_default_policy_binds_new_namespaces_and_those_that_give_up_their_exemption() {
    let default = |allow: Option<&str>| {
        egress(EgressCommand::SetDefaultPolicy(
            allow.map(|text| EgressRules::new(Some(list(text)), Vec::new())),
        ))
    };
    let exempt = |namespace: &str| egress(EgressCommand::Exempt(label(namespace)));
    let container = |text: &str| {
        let mut create = create(text);
        create.spec.template_mut().image = "debian".into();
        make(create)
    };
    let on_host = |text: &str| {
        let mut create = create(text);
        create.spec.template_mut().network.mode = Some(NetworkMode::Host);
        make(create)
    };
    assert!(World::of_version(16).rejection(default(None)).contains("version 17"));
    let mut world = with_proxy(NetworkMode::Bridge);
    assert!(world.rejection(exempt("new")).contains("no default"));
    for command in [container("old/a"), on_host("hosts/a"), default(Some("a.test")), container("new/a")] {
        world.must(command);
    }
    let (user, first) = (world.user("new"), world.digest_of("new/a"));
    assert!(first > 1 && world.digest_of("old/a") == 0);
    for command in [exempt("new"), default(None)] {
        assert_eq!(world.call(&user, command).unwrap_err().code(), "PERMISSION_DENIED");
    }
    for command in [on_host("new/b"), policy("hosts", None)] {
        assert!(world.rejection(command).contains("cannot be enforced"));
    }
    for command in [default(Some("b.test")), policy("old", None), policy("new", Some("c.test"))] {
        world.must(command);
    }
    let second = world.digest_of("old/a");
    assert!(second > 1 && second != first && second != world.digest_of("new/a"));
    assert_eq!(world.state.default_policy_dependents().count(), 1);
    for (command, digest) in
        [(policy("new", None), second), (exempt("new"), 0), (policy("new", None), second), (default(None), 0)]
    {
        world.must(command);
        assert_eq!(world.digest_of("new/a"), digest);
    }
    assert_eq!(world.state.exempt_namespaces().count(), 0);
}

#[test]
fn a_change_is_one_event_and_keeps_the_sandbox_on_the_bridge() {
    let mut world = with_proxy(NetworkMode::Bridge);
    world.must(make(create("web")));
    world.settle();
    assert_eq!(world.digest_of("web"), 0);
    let before = world.state.revision();
    for _ in 0..2 {
        world.must(change("web", allow("10.0.0.0/8 pypi.org")));
    }
    let web = world.named("web");
    assert_eq!((world.state.revision(), web.status.phase), (before + 1, Phase::Running));
    assert_eq!(web.spec.template.options().egress, Some(list("10.0.0.0/8")));
    assert_eq!(web.spec.template.network.mode, Some(NetworkMode::Bridge));
    assert!(world.digest_of("web") > 1);
    assert!(world.rejection(change("web", headers("a="))).contains("--egress-intercept"));
    world.must(change("web", EgressChange { allow: Some(None), ..EgressChange::default() }));
    assert_eq!((world.digest_of("web"), &world.named("web").spec.template.options), (0, &None));

    let mut world = with_proxy(NetworkMode::Host);
    world.must(make(create("web")));
    assert!(world.rejection(change("web", allow(""))).contains("host's network"));
}

#[test]
fn a_secret_changes_only_the_plans_that_use_it() {
    let mut world = with_proxy(NetworkMode::Bridge);
    let web = || make(ruled(create("web"), &headers("a=KEY")));
    assert!(world.rejection(web()).starts_with("SECRET_NOT_FOUND"));
    world.must(set_secret("KEY"));
    world.must(web());
    let mut digests = vec![world.digest_of("web")];
    world.must(set_secret("OTHER"));
    assert_eq!(world.digest_of("web"), digests[0]);
    assert_eq!((world.dependents(Some("KEY")), world.dependents(Some("OTHER"))), (1, 0));
    for command in [set_secret("KEY"), delete_secret("KEY"), set_secret("KEY"), change("web", headers(""))] {
        world.must(command);
        assert!(!digests.contains(&world.digest_of("web")));
        digests.push(world.digest_of("web"));
    }
    assert!(world.rejection(change("web", headers("a=GONE"))).starts_with("SECRET_NOT_FOUND"));
    world.must(change("web", headers("a=OTHER")));
    world.must(delete_secret("OTHER"));
    world.must(change("web", EgressChange { allow: Some(Some(Vec::new())), ..headers("a=OTHER") }));
}

#[test]
fn secrets_have_conditions_and_a_limit() {
    let mut world = World::new();
    (0..MAX_SECRETS_OF_NAMESPACE).for_each(|number| drop(world.must(set_secret(&format!("S{number}")))));
    assert!(world.rejection(set_secret("MORE")).contains("limit of 100"));
    assert!(world.rejection(delete_secret("MORE")).starts_with("SECRET_NOT_FOUND"));
    let id = world.state.secret(&label("default"), "S0").unwrap().id;
    for (new, code) in [
        (NewSecret { must_be_new: true, ..new_secret("S0") }, "SECRET_EXISTS"),
        (NewSecret { expected_id: Some(id), ..new_secret("S1") }, "SECRET_NOT_FOUND"),
        (
            NewSecret { labels: [("a", "b".repeat(MAX_SECRET_LABEL_BYTES))].into(), ..new_secret("S0") },
            "INVALID",
        ),
    ] {
        assert!(world.rejection(egress(EgressCommand::SetSecret(new))).starts_with(code));
    }
    let new = NewSecret { expected_id: Some(id), labels: Labels::new(), ..new_secret("S0") };
    world.must(egress(EgressCommand::SetSecret(new)));
    let secret = world.state.secret(&label("default"), "S0").unwrap();
    assert_eq!((secret.id, secret.version, secret.labels.len()), (id, 2, 1));
}

#[test]
fn rules_are_checked_up_to_their_limits() {
    let many = |count: usize, suffix: &str| {
        (0..count).map(|n| format!("n{n}{suffix}")).collect::<Vec<_>>().join(" ")
    };
    let check = |change: EgressChange| check_create(&ruled(create("web"), &change)).is_ok();
    for (more, is_valid) in [(0, true), (1, false)] {
        assert_eq!(check(allow(&many(MAX_EGRESS_NAMES + more, ".test"))), is_valid);
        assert_eq!(check(allow(&many(MAX_EGRESS_NETWORKS + more, "/32"))), is_valid);
        assert_eq!(check(headers(&many(MAX_EGRESS_HEADERS + more, "=KEY"))), is_valid);
        assert_eq!(check(allow(&"n".repeat(MAX_EGRESS_BYTES + more))), is_valid);
    }
    assert!(World::new().rejection(policy("default", Some(&many(257, ".test")))).contains("256 names"));
}

#[test]
fn a_policy_governs_old_and_new_sandboxes() {
    let mut world = with_proxy(NetworkMode::Host);
    world.must(make(create("old")));
    assert!(world.rejection(policy("default", Some("pypi.org"))).contains("old uses the host's network"));
    world.must(Command::StopSandbox { target: by_name("old"), grace: None });
    world.report_all(Phase::Stopping, &ReportedState::Absent);
    world.must(policy("default", Some("pypi.org")));

    world.must(Command::RegisterAgent(Box::new(capable_agent("a0", 100))));
    world.must(Command::StartSandbox { target: by_name("old"), mode: None, wait: false, queue: None });
    world.must(make(create("new")));
    world.must(define("py", spec("serve"), 1, 1));
    world.settle();
    assert_eq!(world.dependents(None), 3);
    for sandbox in world.state.sandboxes() {
        assert_eq!(
            (sandbox.holder(), sandbox.network_mode()),
            (Some(&agent_id("a1")), Some(NetworkMode::Bridge))
        );
    }
    let mine = world.created(from("py", "mine"));
    assert!(world.state.is_claim_with_egress(&mine));

    let mut on_host = create("host");
    on_host.spec.template_mut().network.mode = Some(NetworkMode::Host);
    assert!(world.rejection(make(on_host)).contains("has an egress policy"));
    let adopt =
        Command::AdoptSandboxes { agent: agent_id("a1"), namespace: label("default"), ids: Vec::new() };
    assert!(world.rejection(adopt).contains("has an egress policy"));
    assert!(world.digest_of("old") > 1);
    world.must(policy("default", None));
    assert_eq!((world.digest_of("old"), world.dependents(None)), (0, 3));
}

#[test]
fn a_policy_reaches_a_terminating_sandbox_and_needs_no_proxy_without_a_network() {
    let mut world = with_proxy(NetworkMode::Bridge);
    world.must(make(create("leaving")));
    world.must(terminate(by_name("leaving")));
    let networks = vec![NetworkMode::None];
    world.must(Command::RegisterAgent(Box::new(AgentSpec { networks, ..capable_agent("a2", 10) })));
    let alone = |text| {
        let mut create = create(text);
        create.spec.template_mut().network.mode = Some(NetworkMode::None);
        make(create)
    };
    world.must(alone("old"));
    world.must(policy("default", Some("")));
    world.must(alone("new"));
    assert_eq!(world.dependents(None), 1);
}

#[test]
fn a_policy_rejects_host_programs() {
    let mut world = World::new();
    world.must(policy("default", Some("")));
    assert!(world.rejection(make(create("web"))).contains("runs directly on its host"));
}

#[test]
fn a_claim_may_change_the_rules_but_not_the_trust() {
    let mut world = with_proxy(NetworkMode::Bridge);
    world.must(define("py", spec("serve"), 2, 2));
    world.must(policy("team", Some("pypi.org")));
    world.settle();
    assert!(!world.created(ruled(from("py", "keyed"), &headers("a="))).spec.template.is_claimed());
    let mut foreign = from("py", "foreign");
    foreign.spec.name.namespace = label("team");
    foreign.from_template.as_mut().unwrap().namespace = Some(label("default"));
    for create in [ruled(from("py", "mine"), &allow("pypi.org")), foreign] {
        let claimed = world.created(create);
        assert!(world.state.is_claim_with_egress(&claimed));
    }
}

#[test]
fn a_claim_with_other_rules_needs_a_capable_instance() {
    let mut on_old_agent = cluster(10);
    on_old_agent.must(define("py", ruled_spec(&allow("10.0.0.0/8")), 1, 1));
    let mut on_host = with_proxy(NetworkMode::Host);
    on_host.must(define("py", spec("serve"), 1, 1));
    for mut world in [on_old_agent, on_host] {
        world.settle();
        assert!(!world.created(ruled(from("py", "closed"), &allow(""))).spec.template.is_claimed());
        assert!(world.created(from("py", "plain")).spec.template.is_claimed());
    }
}

#[test]
fn a_create_replaces_the_allow_list_of_its_template_and_adds_the_rest() {
    let rules = |allowed, denied, set| EgressChange {
        allow: allow(allowed).allow,
        deny: Some(list(denied)),
        ..headers(set)
    };
    let mut world = with_proxy(NetworkMode::Bridge);
    world.must(set_secret("KEY"));
    world.must(define("py", ruled_spec(&rules("a.test", "x.test", "a=KEY b=KEY")), 0, 0));
    let mine = world.created(ruled(from("py", "mine"), &rules("b.test", "y.test", "b= c=")));
    let expected = ruled(create("expected"), &rules("b.test", "x.test y.test", "a=KEY b= c="));
    assert_eq!(mine.spec.template.options, expected.spec.template.options);

    let mut foreign = from("py", "foreign");
    foreign.spec.name.namespace = label("team");
    foreign.from_template.as_mut().unwrap().namespace = Some(label("default"));
    assert!(world.rejection(make(foreign)).contains("never leave its namespace"));
}

#[test]
fn the_first_authority_stays() {
    let mut world = World::new();
    for command in [authority("first", "key"), authority("first", "resealed"), authority("second", "other")] {
        world.must(command);
    }
    assert_eq!(world.state.egress_authority().unwrap().sealed_key, "resealed");
}

#[test]
fn version_14_matches_its_golden_file() {
    let world = World { state: replay(VERSION_14).1, ..World::new() };
    let web = world.named("web");
    let egress = web.spec.template.options().egress_options();
    assert!(egress.governed && egress.intercept && egress.names == ["pypi.org"] && egress.deny == ["x.test"]);
    // Nodes of different releases compare this with what an agent reports.
    assert_eq!(world.digest_of("web"), 5_020_207_948_822_743_965);
}
