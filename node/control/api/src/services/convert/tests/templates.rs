//! The conversion of templates.

use prost_types::{Duration as WireDuration, FieldMask};
use sandkeeper_proto::v1::create_sandbox_request::Expiry;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{
    Actor, CLUSTER_VERSION, Command, Rejection, Request, TemplateAction, Timestamp,
};
use test_lives::world::World;

use super::{actor, cpu, one};
use crate::services::convert::Page;
use crate::services::convert::template::{self, TemplateQuery};
use crate::services::testing::RETENTION;

pub(super) fn create(
    namespace: &str,
    name: &str,
    spec: v1::CreateSandboxRequest,
) -> v1::CreateTemplateRequest {
    let target = v1::TemplateRef { namespace: namespace.into(), name: name.into() };
    v1::CreateTemplateRequest { r#ref: Some(target), spec: Some(spec), ..Default::default() }
}

pub(super) fn full_spec() -> v1::CreateSandboxRequest {
    let time = Some(WireDuration { seconds: 9, nanos: 5 });
    let check = Some(v1::probe::Check::Tcp(v1::TcpCheck { port: 80 }));
    v1::CreateSandboxRequest {
        image: "image".into(),
        command: vec!["sh".into()],
        args: vec!["-l".into()],
        envs: one("A", "b"),
        working_dir: "/srv".into(),
        exposed_ports: vec![80],
        resources: Some(cpu(500)),
        pool_ref: "gpu".into(),
        labels: one("team", "a"),
        expiry: time.map(Expiry::Ttl),
        failure_policy: v1::FailurePolicy::AutoRecreate.into(),
        recovery_timeout_seconds: 7,
        agent_selector: one("zone", "b"),
        network: v1::NetworkMode::Bridge.into(),
        host_ports: [(80, 8080)].into(),
        readiness: Some(v1::Probe {
            check,
            initial_delay: time,
            period: time,
            timeout: time,
            failure_threshold: 2,
        }),
        start_timeout: time,
        termination_grace: time,
        read_only_root: true,
        runtime_class: "kata".into(),
        home: Some(v1::OwnedVolume { size_bytes: 1 << 30, ..Default::default() }),
        no_init: true,
        allow_setuid: true,
        egress: Some(v1::Egress { allow: vec!["192.0.2.0/24".into(), "*.pypi.org".into()] }),
        options: Some(Box::new(v1::SandboxOptions {
            egress_deny: vec!["test.pypi.org".into()],
            egress_headers: vec!["upload.pypi.org=Authorization: Basic abc".into()],
            egress_intercept: true,
            nesting: true,
            show_limits: true,
            ..Default::default()
        })),
        idle: Some(v1::IdlePolicy { timeout: time, action: v1::IdleAction::Stop.into() }),
        ..Default::default()
    }
}

pub(super) fn world_with(templates: impl IntoIterator<Item = v1::CreateTemplateRequest>) -> World {
    let mut world = World::with_volumes();
    world.run(Command::UpgradeCluster { version: CLUSTER_VERSION }, Actor::Leader);
    for wire in templates {
        world.ask(&template::create(&wire, actor(), &RETENTION).unwrap()).unwrap();
    }
    world
}

/// All pages of a list.
fn pages(world: &World, namespace: &str, page_size: u32) -> Vec<Vec<v1::Template>> {
    let mut request =
        v1::ListTemplatesRequest { namespace: namespace.into(), page_size, ..Default::default() };
    let mut pages = Vec::new();
    loop {
        let Page { items: page, next_token: token } =
            TemplateQuery::decode(&request).unwrap().page(&world.state, Timestamp(0));
        pages.push(page);
        if token.is_empty() {
            return pages;
        }
        request.page_token = token;
    }
}

fn invalid_fields(converted: Result<Request, Rejection>) -> Vec<String> {
    let Err(Rejection::Invalid(violations)) = converted else { panic!("the request is accepted") };
    violations.into_iter().map(|violation| violation.field).collect()
}

#[test]
fn a_specification_round_trips() {
    let world = world_with([create("a", "t", full_spec())]);
    assert_eq!(pages(&world, "", 0)[0][0].spec, Some(full_spec()));
}

#[test]
fn pages_of_templates_are_bounded_by_count_and_by_size() {
    let world = world_with(
        [("a", "x"), ("b", "x"), ("b", "y"), ("c", "x")]
            .map(|(space, name)| create(space, name, full_spec())),
    );
    let sizes = |pages: Vec<Vec<v1::Template>>| pages.iter().map(Vec::len).collect::<Vec<_>>();
    assert_eq!(sizes(pages(&world, "", 3)), [3, 1]);
    assert_eq!(sizes(pages(&world, "b", 1)), [1, 1]);
    assert!(
        TemplateQuery::decode(&v1::ListTemplatesRequest { page_size: 501, ..Default::default() }).is_err()
    );

    let large = v1::CreateSandboxRequest { envs: one("A", &"x".repeat(60_000)), ..full_spec() };
    let world = world_with((0..60).map(|number| create("a", &format!("t{number}"), large.clone())));
    assert_eq!(sizes(pages(&world, "", 0)), [53, 7]);
}

#[test]
fn fields_unsupported_in_templates_are_rejected() {
    let spec = v1::CreateSandboxRequest {
        name: "web".into(),
        expiry: Some(Expiry::ExpireTime(1)),
        wait_for_capacity: true,
        ..full_spec()
    };
    let fields = invalid_fields(template::create(&create("", "t", spec), actor(), &RETENTION));
    assert_eq!(fields, ["spec.name", "spec.expire_time", "spec.wait_for_capacity"]);
}

#[test]
fn an_update_of_a_template_follows_its_mask() {
    let update = |path: &str| {
        let wire = v1::UpdateTemplateRequest {
            r#ref: Some(v1::TemplateRef { name: "t".into(), ..Default::default() }),
            update_mask: Some(FieldMask { paths: vec![path.into()] }),
            warm_min: 2,
            warm_max: 3,
            ..Default::default()
        };
        template::update(&wire, actor(), &RETENTION)
    };
    let Command::Template(command) = update("warm_min").unwrap().command else {
        panic!("not about a template")
    };
    assert!(matches!(
        command.action,
        TemplateAction::Update { spec: None, warm_min: Some(2), warm_max: None, .. }
    ));
    assert_eq!(invalid_fields(update("spec")), ["spec"]);
    assert_eq!(invalid_fields(update("spec.image")), ["update_mask"]);
}
