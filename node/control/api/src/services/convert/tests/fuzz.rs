//! Fuzz targets for request conversion. A request that converts is also decided, and its events are converted back.

use prost::Message;
use prost_types::{Duration as WireDuration, FieldMask};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{ImageName, Rejection, Request};
use test_fuzz::{fuzz, fuzz_text};
use test_lives::world::World;

use super::{actor, cpu, good, one, templates};
use crate::services::convert::sandbox::{create, list, many, request as sandbox_request};
use crate::services::convert::volume::list::{SnapshotQuery, VolumeQuery};
use crate::services::convert::volume::request as volume_request;
use crate::services::convert::{build, event, exec, fleet, job, template};
use crate::services::testing::{RETENTION, WorldExt as _};

/// Whether `bytes` are an `M` that `convert` accepts.
fn converts<M: Message + Default, T>(bytes: &[u8], convert: impl FnOnce(M) -> Result<T, Rejection>) -> bool {
    M::decode(bytes).is_ok_and(|wire| convert(wire).is_ok())
}

/// Like [`converts`], and decides the request in a copy of `world`.
fn decides<M: Message + Default>(
    world: &World,
    bytes: &[u8],
    convert: impl FnOnce(M) -> Result<Request, Rejection>,
) -> bool {
    converts(bytes, |wire| {
        let (request, mut world) = (convert(wire)?, world.clone());
        let before = world.entries.len();
        // A rejection by the decider is as good as an outcome.
        let _ = world.ask(&request);
        for applied in &world.applied()[before..] {
            for happened in &applied.entry.events {
                event::event(1, applied.entry.time, happened);
            }
        }
        Ok(())
    })
}

fn world() -> World {
    let mut world = World::with_agent();
    world.create_strong("web");
    world
}

fn web() -> v1::SandboxRef {
    v1::SandboxRef { namespace: "default".into(), name: "web".into(), ..Default::default() }
}

fn full_create() -> v1::CreateSandboxRequest {
    // The varint of this number is long, so one changed byte reaches extreme values.
    let time = Some(WireDuration { seconds: 600, nanos: 999_999_999 });
    let check = v1::probe::Check::Http(v1::HttpCheck { port: 80, path: "/ready".into() });
    v1::CreateSandboxRequest {
        name: "api".into(),
        image: "registry.example/app:1".into(),
        command: vec!["sh".into(), "-c".into()],
        envs: one("KEY", "value"),
        labels: one("app", "api"),
        working_dir: "/srv".into(),
        exposed_ports: vec![80, 8080],
        host_ports: [(80, 30_080)].into(),
        resources: Some(cpu(500)),
        expiry: time.map(v1::create_sandbox_request::Expiry::Ttl),
        wait_for_capacity: true,
        capacity_timeout: time,
        start_timeout: time,
        termination_grace: time,
        readiness: Some(v1::Probe { check: Some(check), period: time, ..Default::default() }),
        ..good()
    }
}

#[test]
fn fuzz_create_requests() {
    let with_volumes = v1::CreateSandboxRequest {
        volumes: vec![v1::VolumeMount { volume: "data".into(), path: "/data".into(), ..Default::default() }],
        home: Some(v1::OwnedVolume { size_bytes: 1 << 30, from_snapshot: "base".into() }),
        ..good()
    };
    let unnamed = v1::CreateSandboxRequest { request_id: String::new(), ..full_create() };
    let batch = v1::BatchCreateSandboxesRequest { creates: vec![unnamed], ..Default::default() };
    let open = v1::OpenCreateStream { client_id: uuid::Uuid::max().to_string(), ..Default::default() };
    let samples = [
        full_create().encode_to_vec(),
        with_volumes.encode_to_vec(),
        batch.encode_to_vec(),
        open.encode_to_vec(),
    ];
    let world = world();
    fuzz!("create requests", samples, |bytes: &[u8]| {
        decides(&world, bytes, |wire| create::create(wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| many::batch(wire, actor(), &RETENTION))
            | converts(bytes, |wire| many::opening(&wire))
    });
}

#[test]
fn fuzz_change_requests() {
    let update = v1::UpdateSandboxRequest {
        r#ref: Some(web()),
        update_mask: Some(FieldMask { paths: ["labels", "envs", "expire_time"].map(Into::into).into() }),
        labels: one("app", "web"),
        envs: one("KEY", "value"),
        expire_time: 1_700_000_100_000_000_000,
        ..Default::default()
    };
    let volume = Some(v1::VolumeRef { namespace: "default".into(), name: "data".into() });
    let samples = [
        update.encode_to_vec(),
        v1::TerminateSandboxRequest { r#ref: Some(web()), ..Default::default() }.encode_to_vec(),
        v1::ForkSandboxRequest { name: "copy".into(), r#ref: Some(web()), ..Default::default() }
            .encode_to_vec(),
        v1::DrainAgentRequest { agent_id: "a1".into(), reason: "repair".into(), ..Default::default() }
            .encode_to_vec(),
        v1::CreateVolumeRequest { name: "data".into(), size_bytes: 1 << 30, ..Default::default() }
            .encode_to_vec(),
        v1::ResizeVolumeRequest { r#ref: volume, size_bytes: 1 << 31, ..Default::default() }.encode_to_vec(),
    ];
    let world = world();
    fuzz!("requests that change something", samples, |bytes: &[u8]| {
        decides(&world, bytes, |wire| sandbox_request::update(wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| sandbox_request::reset(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| sandbox_request::terminate(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| sandbox_request::stop(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| sandbox_request::start(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| sandbox_request::fork(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| fleet::cordon(wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| fleet::drain(wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| fleet::uncordon(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| fleet::recover(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| fleet::remove(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| volume_request::create(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| volume_request::delete(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| volume_request::resize(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| volume_request::unpin(&wire, actor(), &RETENTION))
            | decides(&world, bytes, |wire| volume_request::create_snapshot(&wire, actor()))
            | decides(&world, bytes, |wire| volume_request::delete_snapshot(&wire, actor(), &RETENTION))
    });
}

#[test]
fn fuzz_template_requests() {
    let create = templates::create("default", "base", templates::full_spec());
    let update = v1::UpdateTemplateRequest {
        r#ref: create.r#ref.clone(),
        update_mask: Some(FieldMask { paths: ["spec", "warm_min"].map(Into::into).into() }),
        spec: create.spec.clone(),
        ..Default::default()
    };
    let list = v1::ListTemplatesRequest { page_token: "default/base".into(), ..Default::default() };
    let world = templates::world_with([create.clone()]);
    let create = templates::create("default", "new", templates::full_spec());
    fuzz!(
        "template requests",
        [create.encode_to_vec(), update.encode_to_vec(), list.encode_to_vec()],
        |bytes: &[u8]| {
            let now = world.state.last_time();
            decides(&world, bytes, |wire| template::create(&wire, actor(), &RETENTION))
                | decides(&world, bytes, |wire| template::update(&wire, actor(), &RETENTION))
                | decides(&world, bytes, |wire| template::delete(&wire, actor(), &RETENTION))
                | converts(bytes, |wire| {
                    template::TemplateQuery::decode(&wire).map(|query| query.page(&world.state, now))
                })
        }
    );
}

#[test]
fn fuzz_read_requests() {
    let sandboxes = v1::ListSandboxesRequest {
        namespace: "default".into(),
        label_selector: one("app", "web"),
        selector: "tier in (a,b)".into(),
        phases: vec![v1::Phase::Running.into()],
        ..Default::default()
    };
    let command = v1::ExecCommand { command: vec!["sh".into()], envs: one("A", "b"), ..Default::default() };
    let samples = [
        sandboxes.encode_to_vec(),
        v1::ListVolumesRequest { page_size: 7, page_token: "default/data".into(), ..Default::default() }
            .encode_to_vec(),
        v1::EventFilter { namespace: "default".into(), name: "web".into(), ..Default::default() }
            .encode_to_vec(),
        v1::WaitSandboxRequest { r#ref: Some(web()), ..Default::default() }.encode_to_vec(),
        v1::ExecTask::from(v1::exec_task::Task::Command(command)).encode_to_vec(),
    ];
    let state = world().state;
    fuzz!("lists, filters and exec tasks", samples, |bytes: &[u8]| {
        converts(bytes, |wire| list::Filter::decode(&wire))
            | converts(bytes, |wire| {
                VolumeQuery::decode(&wire)
                    .map(|query| query.page(&state, &sandkeeper_statemachine::Reach::default()))
            })
            | converts(bytes, |wire| {
                SnapshotQuery::decode(&wire)
                    .map(|query| query.page(&state, &sandkeeper_statemachine::Reach::default()))
            })
            | converts(bytes, |wire| event::Filter::for_list(Some(&wire)))
            | converts(bytes, |wire| sandbox_request::wait(&wire))
            | converts(bytes, |wire| exec::exec_task(Some(wire)))
    });
}

#[test]
fn fuzz_job_and_build_requests() {
    let time = Some(WireDuration { seconds: 5, nanos: 999_999_999 });
    let blob =
        v1::BlobRange { digest: format!("sha256:{}", "ab".repeat(32)), offset: 1 << 30, length: Some(9) };
    let [plain, with_blob] = [None, Some(blob)].map(|blob| {
        let task = v1::JobTask {
            command: vec!["./a".into()],
            files: vec![v1::JobFile { path: "src/a.c".into(), blob, ..Default::default() }],
            compile: Some(Box::new(v1::JobCompile {
                command: vec!["cc".into()],
                time_limit: time,
                memory_limit: 1 << 30,
            })),
            cases: vec![v1::JobCase::default(); 2],
            cpu_time_limit: time,
            ..Default::default()
        };
        let sandbox = Some(v1::CreateSandboxRequest { image: "judge".into(), ..Default::default() });
        v1::SubmitJobRequest {
            request_id: good().request_id,
            sandbox,
            task: Some(task),
            ..Default::default()
        }
        .encode_to_vec()
    });
    let start = v1::StartBuildRequest {
        recipe: Some(v1::BuildRecipe {
            dockerfile: "FROM a".into(),
            args: one("A", "1"),
            ..Default::default()
        }),
        images: vec!["team/app:1".into()],
        templates: vec!["app".into()],
        timeout: Some(WireDuration { seconds: 600, nanos: 1 }),
        ..Default::default()
    };
    let world = world();
    job::submit(Message::decode(&plain[..]).unwrap(), actor(), &RETENTION).unwrap();
    build::start(&start).unwrap();
    fuzz!("job and build requests", [plain, with_blob, start.encode_to_vec()], |bytes: &[u8]| {
        decides(&world, bytes, |wire| job::submit(wire, actor(), &RETENTION))
            | converts(bytes, |wire| build::start(&wire))
    });
}

#[test]
fn fuzz_image_names() {
    fuzz_text!(
        "image names",
        ["index.docker.io/library/a", "docker.io/a/b:1", "a.test:5000/b:V1"],
        |text: &str| {
            let name = text.parse::<ImageName>();
            name.inspect(|name| assert_eq!(name.to_string().parse().as_ref(), Ok(name))).is_ok()
        }
    );
}

#[test]
fn fuzz_error_messages() {
    use sandkeeper_redaction::text::{error_within, escape};

    let samples = [
        "skt_0123456789abcdefghijkl at https://user:pass/word@a.test:1/",
        "-----BEGIN PRIVATE KEY-----\nkey\n-----END invalid type: string \"a\", expected a map",
    ];
    fuzz_text!("error messages", samples, |text: &str| {
        let shown = error_within(text, 64);
        assert!(shown.len() <= 64 && escape(&shown) == shown, "{shown:?}");
        true
    });
}
