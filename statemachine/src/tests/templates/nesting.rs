//! The options `nesting` and `show_limits`, and the grant `nesting`.

use super::*;
use crate::limits::check_create;

const NO_GRANTS: Grants =
    Grants { host_network: false, host_ports: false, nesting: None, devices: None, process: false };
const MAY_NEST: Grants = Grants { nesting: Some(()), ..NO_GRANTS };

fn both() -> SandboxOptions {
    SandboxOptions { nesting: Some(()), show_limits: Some(()), ..SandboxOptions::default() }
}

fn container(options: SandboxOptions) -> CreateSandbox {
    let mut create = with_options(create("box"), options);
    create.spec.template_mut().image = "busybox".into();
    create
}

fn creating(create: CreateSandbox) -> Command {
    Command::CreateSandbox(Box::new(create))
}

/// The agent's default network is the host's.
fn cluster_with(features: &[&str]) -> World {
    let mut world = World::new();
    let capabilities = Some(Capabilities::new(features.iter().copied(), []));
    world.must(Command::RegisterAgent(Box::new(AgentSpec { capabilities, ..capable_agent("a1", 8) })));
    world
}

fn template_with(options: SandboxOptions) -> TemplateSpec {
    let mut template = spec("dockerd");
    template.instance.template = container(options).spec.template;
    template
}

fn operator(grants: Grants) -> Principal {
    let credential = Credential::Certificate { identity: "operator/ops".into(), enrolled: START };
    Principal {
        name: "ops".into(),
        credential,
        role: Role::Operator,
        namespace: None,
        grants,
        on_behalf_of: None,
        subject: None,
        acts_for: None,
    }
}

#[test]
fn a_rejection_names_what_the_options_lack() {
    let mut world = cluster_with(&["images"]);
    assert!(world.rejection(creating(container(both()))).contains("--runtime oci --allow-nesting"));
    let shown = SandboxOptions { nesting: None, ..both() };
    assert!(world.rejection(creating(container(shown.clone()))).contains("show-limits"));

    let mut world = cluster_with(&["host-programs", "containers", "nesting", "show-limits"]);
    for options in [both(), shown] {
        let rejection = world.rejection(creating(with_options(create("box"), options)));
        assert!(rejection.contains("set an image, because only containers"), "{rejection}");
    }
    world.must(creating(container(both())));
}

#[test]
fn nesting_is_rejected_with_the_host_network_gvisor_builds_and_cases() {
    let violation = |change: fn(&mut SharedSpec)| {
        let mut create = container(both());
        change(create.spec.template_mut());
        check_create(&create).err().map(|violations| Rejection::Invalid(violations).to_string())
    };
    assert!(violation(|spec| spec.network.mode = Some(NetworkMode::Host)).unwrap().contains("network HOST"));
    assert!(violation(|spec| spec.runtime_class = Some("gvisor".into())).unwrap().contains("gVisor"));
    assert!(violation(|spec| spec.build = Some(())).unwrap().contains("a build"));
    assert!(violation(|spec| spec.job_needs = Some(JobNeeds::Cases)).unwrap().contains("cases"));
    assert_eq!(violation(|spec| (spec.job, spec.job_needs) = (Some(()), Some(JobNeeds::Limits))), None);
    let labelled = CreateSandbox { labels: [(RUNTIME_CLASS_LABEL, "gvisor")].into(), ..container(both()) };
    assert!(check_create(&labelled).is_err());
}

#[test]
fn the_options_are_inherited_and_an_instance_cannot_gain_them() {
    let mut world = cluster_with(&["images", "nesting", "show-limits"]);
    world.must(define("docker", template_with(both()), 1, 1));
    world.must(define("plain", template_with(SandboxOptions::default()), 1, 1));
    world.settle();
    for (create, is_claimed) in
        [(from("docker", "a"), true), (with_options(from("plain", "b"), both()), false)]
    {
        let sandbox = world.created(create);
        assert_eq!(
            (sandbox.spec.template.options(), sandbox.spec.template.is_claimed()),
            (&both(), is_claimed)
        );
        assert_eq!(sandbox.network_mode(), Some(NetworkMode::Bridge));
    }
}

#[test]
fn creating_or_entering_a_nesting_sandbox_needs_the_grant() {
    let mut world = cluster_with(&["images", "nesting", "show-limits"]);
    let without = operator(Grants { host_network: true, ..NO_GRANTS });
    for command in [
        creating(container(both())),
        define("docker", template_with(both()), 0, 0),
        creating(from("docker", "claim")),
        update("docker", None, Some(1)),
    ] {
        let denial = world.call(&without, command.clone()).unwrap_err().to_string();
        assert!(denial.contains("--grant nesting"), "{denial}");
        world.call(&operator(MAY_NEST), command).unwrap();
    }
    let may_enter = |grants| world.state.may_enter(&operator(grants), &world.named("box")).is_ok();
    assert_eq!([without.grants, MAY_NEST, Grants::ALL].map(may_enter), [false, true, true]);
}

#[test]
fn a_gateway_and_its_caller_both_need_the_grant() {
    for (other, kept) in [(Grants::ALL, MAY_NEST), (MAY_NEST, MAY_NEST), (NO_GRANTS, NO_GRANTS)] {
        assert_eq!([MAY_NEST.limited_to(other), other.limited_to(MAY_NEST)], [kept; 2]);
        assert!(other.includes(kept));
    }
}
