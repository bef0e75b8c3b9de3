//! Devices: their assignment, their grant and their quota.

use super::*;
use crate::limits::{MAX_AGENT_DEVICES, MAX_DEVICE_KINDS, check_agent, check_create};
use crate::tests::templates::jobs::{input, submit};

const GPUS: [&str; 2] = ["a.com/gpu=0", "a.com/gpu=1"];

fn with(text: &str, devices: &[&str]) -> CreateSandbox {
    container(text, Resources::default(), devices)
}

fn held(world: &World, text: &str) -> String {
    world.named(text).assigned_devices().join(" ")
}

fn fork(source: &str, text: &str) -> Command {
    let fork = Fork {
        name: label(text),
        request_id: "none".parse().unwrap(),
        memory: None,
        stopped: None,
        envs: None,
        queue: None,
        files_only: None,
        image: None,
        ttl: None,
        wait: None,
    };
    Command::ForkSandbox { target: by_name(source), fork: Box::new(fork) }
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
fn a_device_is_free_again_only_when_its_allocation_is_released() {
    let mut world = fleet([host("a1", 8, &[]), host("a2", 8, &GPUS)]);
    world.must(make(with("first", &["gpu"])));
    world.settle();
    world.must(fork("first", "copy"));
    assert_eq!([held(&world, "first"), held(&world, "copy")], GPUS);
    assert!(explained(&mut world, by_name("first")).ends_with("It holds a.com/gpu=0."));
    assert!(world.rejection(make(with("third", &["gpu"]))).contains("2 with too few free devices"));
    world.must(waiting(with("third", &["a.com/gpu"])));
    let lacks: Vec<_> =
        explanation(&mut world, "third").agents.into_iter().flat_map(|agent| agent.lacks).collect();
    assert_eq!(
        lacks,
        [
            "it offers no device of the kind a.com/gpu",
            "too few free devices of the kind a.com/gpu (1 requested, 0 of 2 free; default/first holds a.com/gpu=0)"
        ]
    );
    world.must(terminate(by_name("first")));
    world.run_housekeeping();
    assert_eq!(held(&world, "third"), "");
    world.report_all(Phase::Terminating, &ReportedState::Absent);
    assert_eq!(held(&world, "third"), GPUS[0]);
    assert_snapshot_has_same_indexes(&world.state);
}

#[test]
fn the_next_generation_waits_for_the_devices_of_the_last() {
    let mut world = fleet([host("a1", 8, &GPUS)]);
    world.must(make(with("box", &["gpu=2"])));
    world.settle();
    world.must(Command::ResetSandbox(by_name("box")));
    let sandbox = world.named("box");
    assert_eq!(sandbox.status.phase, Phase::Pending);
    world.must(report(&sandbox, ReportedState::Absent));
    assert_eq!((world.named("box").status.generation, held(&world, "box")), (2, GPUS.join(" ")));
}

#[test]
fn what_no_agent_offers_is_rejected_even_if_it_may_wait() {
    let mut world = fleet([host("a1", 8, &GPUS), host("a2", 8, &["b.com/nic=0"])]);
    for (devices, text) in [
        (
            &["c.com/tpu"][..],
            "offers devices of the kind c.com/tpu; choose an offered kind (a.com/gpu, b.com/nic)",
        ),
        (&["gpu=3"], "has 3 devices of the kind gpu; the most is 2"),
        (&["gpu", "b.com/nic"], "has all of these devices together"),
    ] {
        for command in [waiting(with("box", devices)), define("py", template_of(with("py", devices)), 0, 0)] {
            let rejection = world.rejection(command);
            assert!(rejection.starts_with("FAILED_PRECONDITION") && rejection.contains(text), "{rejection}");
        }
    }
    // An autoscaler may add the first agent of a pool.
    let mut elsewhere = with("box", &["gpu"]);
    elsewhere.spec.template_mut().pool = label("empty");
    world.must(waiting(elsewhere));
}

#[test]
fn devices_are_rejected_where_they_cannot_work() {
    let violation = |change: fn(&mut SharedSpec)| {
        let mut create = with("box", &["gpu"]);
        change(create.spec.template_mut());
        check_create(&create).err().map(|violations| Rejection::Invalid(violations).to_string())
    };
    assert!(violation(|spec| spec.image.clear()).unwrap().contains("needs an image"));
    assert!(violation(|spec| spec.runtime_class = Some("gvisor".into())).unwrap().contains("gVisor"));
    assert!(violation(|spec| spec.runtime_class = Some("qemu".into())).unwrap().contains("virtual machines"));
    assert!(violation(|spec| spec.build = Some(())).unwrap().contains("a build"));
    assert!(violation(|spec| spec.job_needs = Some(JobNeeds::Cases)).unwrap().contains("cases"));
    assert!(
        violation(|spec| spec.options.as_mut().unwrap().save_memory = Some(()))
            .unwrap()
            .contains("save_memory")
    );
    assert_eq!(violation(|spec| spec.job = Some(())), None);
    assert!(check_create(&with("box", &["gpu", "gpu=2"])).is_err());

    let kinds: Vec<_> = (0..=MAX_DEVICE_KINDS).map(|number| format!("a.com/k{number}")).collect();
    let kinds: Vec<_> = kinds.iter().map(String::as_str).collect();
    assert_eq!([&kinds[1..], &kinds].map(|kinds| check_create(&with("box", kinds)).is_ok()), [true, false]);
    let names: Vec<_> = (0..=MAX_AGENT_DEVICES).map(|number| format!("a.com/gpu={number:03}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    assert!(check_agent(&host("a1", 1, &names[1..])).is_ok());
    for names in [&names[..], &["gpu"], &[GPUS[1], GPUS[0]], &[GPUS[0], GPUS[0]]] {
        assert!(check_agent(&host("a1", 1, names)).is_err(), "{names:?}");
    }
}

#[test]
fn a_changed_list_of_devices_disturbs_no_sandbox() {
    let mut world = fleet([host("a1", 8, &GPUS[..1])]);
    world.must(make(with("box", &["gpu"])));
    world.must(waiting(with("next", &["gpu"])));
    world.settle();
    let before = world.named("box");
    world.must(registering(host("a1", 8, &GPUS[1..])));
    world.run_housekeeping();
    assert_eq!((world.named("box"), held(&world, "next")), (before, GPUS[1].to_owned()));
    let devices = world.state.devices_of(world.state.agent(&agent_id("a1")).unwrap());
    let shown: Vec<_> = devices
        .iter()
        .map(|device| (device.holder.unwrap().spec.name.name.as_str(), device.is_missing))
        .collect();
    assert_eq!(shown, [("box", true), ("next", false)]);

    // A device that returns still has its holder.
    world.must(registering(host("a1", 8, &GPUS)));
    assert!(world.rejection(make(with("third", &["gpu"]))).contains("too few free devices"));
}

#[test]
fn the_holder_of_a_withdrawn_device_is_not_reset() {
    let mut world = fleet([host("a1", 8, &GPUS[..1])]);
    world.must(make(with("box", &["gpu"])));
    world.settle();
    world.must(registering(host("a1", 8, &[])));
    assert!(
        world.rejection(Command::ResetSandbox(by_name("box"))).contains("offers devices of the kind gpu")
    );
}

#[test]
fn an_instance_with_a_withdrawn_device_is_replaced_and_never_claimed() {
    let mut world = fleet([host("a1", 8, &GPUS)]);
    world.must(define("platform/py", template_of(with("py", &["gpu"])), 1, 1));
    world.settle();
    world.must(registering(host("a1", 8, &GPUS[1..])));
    let cold = world.clone().created(from("py", "platform/cold"));
    assert_eq!(cold.assigned_devices().join(" "), GPUS[1]);
    world.settle();
    let warm = world.created(from("py", "platform/warm"));
    assert!(warm.spec.template.is_claimed());
    assert_eq!(warm.assigned_devices().join(" "), GPUS[1]);
}

#[test]
fn every_route_needs_the_grant() {
    let mut world = fleet([host("a1", 16, &["a.com/gpu=0", "a.com/gpu=1", "a.com/gpu=2", "a.com/gpu=3"])]);
    let granted = operator(Grants { devices: Some(()), ..Grants::ALL });
    let without = operator(Grants::ALL);
    let admin = Principal { role: Role::Admin, ..without.clone() };
    world.must(make(with("stopped", &["gpu"])));
    world.must(Command::StopSandbox { target: by_name("stopped"), grace: None });
    world.report_all(Phase::Stopping, &ReportedState::Absent);
    world.must(make(with("box", &["gpu"])));
    world.must(define("py", template_of(with("py", &["gpu"])), 1, 1));
    world.must(define("plain", template_of(with("plain", &[])), 0, 0));
    world.settle();
    let updating = |update| Command::UpdateSandbox { target: by_name("box"), update };
    let envs = EnvChange { set: [("A", "b")].into(), ..EnvChange::default() };
    let options = with("x", &["gpu"]).spec.template.options().clone();
    for command in [
        make(with("new", &["gpu"])),
        Command::CreateSandboxes(vec![with("new", &["gpu"])]),
        submit(with("new", &["gpu"]), "job", input(0)).command,
        define("new", template_of(with("new", &["gpu"])), 0, 0),
        update("py", None, Some(2)),
        make(from("py", "new")),
        make(with_options(from("plain", "new"), options)),
        fork("box", "new"),
        start(by_name("stopped")),
        Command::ResetSandbox(by_name("box")),
        updating(SandboxUpdate { envs: Some(envs.into()), ..SandboxUpdate::default() }),
        updating(SandboxUpdate {
            failure_policy: Some(FailurePolicy::AutoRecreate),
            ..SandboxUpdate::default()
        }),
    ] {
        let denial = world.call(&without, command.clone()).unwrap_err();
        assert!(denial.to_string().contains("the grant `devices`"), "{command:?}: {denial}");
        for principal in [&granted, &admin] {
            world.clone().call(principal, command.clone()).unwrap();
        }
    }
    let may_enter = |principal| world.state.may_enter(principal, &world.named("box")).is_ok();
    assert_eq!([&without, &granted, &admin].map(may_enter), [false, true, true]);
    assert!(!granted.grants.limited_to(Grants::ALL).includes(granted.grants));
}

#[test]
fn a_quota_limits_devices_and_admits_waiting_work_when_one_is_free() {
    let mut world = fleet([host("a1", 8, &GPUS)]);
    world.must(quota("a", |limits, _| limits.devices = Some(Some(1))));
    let queued = |text, devices| make(CreateSandbox { queue: Some(60 * SECOND), ..with(text, devices) });
    assert!(world.rejection(queued("a/both", &["gpu=2"])).contains("its quota for devices is 1"));
    world.must(make(with("a/first", &["gpu"])));
    world.must(make(with("a/none", &[])));
    assert!(world.rejection(make(with("a/second", &["gpu"]))).starts_with("QUOTA_EXCEEDED"));
    world.must(queued("a/second", &["gpu"]));
    assert_eq!((world.state.usage(&label("a")).devices, agent_of(&world, "a/second")), (1, None));
    remove(&mut world, "a/first");
    assert_eq!((world.state.usage(&label("a")).devices, held(&world, "a/second")), (1, GPUS[0].to_owned()));
}

#[test]
fn an_instance_with_devices_serves_only_its_namespace_and_gives_way() {
    let mut world = fleet([host("a1", 8, &GPUS)]);
    world.must(define("platform/py", template_of(with("py", &["gpu"])), 1, 1));
    world.settle();
    assert!(!world.created(from_platform("py", "a/cold")).spec.template.is_claimed());
    let own = world.clone().created(from("py", "platform/own"));
    assert_eq!(
        (own.spec.template.is_claimed(), own.assigned_devices().join(" ")),
        (true, GPUS[0].to_owned())
    );
    world.must(make(with("a/other", &["gpu"])));
    world.settle();
    assert_eq!((held(&world, "a/other"), world.pool("platform/py").ready), (GPUS[0].to_owned(), 0));
}

#[test]
fn a_sandbox_that_needs_several_devices_holds_those_that_become_free() {
    let mut world = fleet([host("a1", 8, &GPUS)]);
    for text in ["a/1", "a/2"] {
        world.must(make(with(text, &["gpu"])));
    }
    world.must(waiting(with("b/both", &["gpu=2"])));
    remove(&mut world, "a/1");
    assert!(world.rejection(make(with("a/3", &["gpu"]))).contains("held for a larger sandbox"));
    world.must(make(with("a/none", &[])));
    remove(&mut world, "a/2");
    assert_eq!(held(&world, "b/both"), GPUS.join(" "));
}
