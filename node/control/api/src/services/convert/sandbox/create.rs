//! Decodes create requests.

use std::collections::BTreeMap;

use prost_types::Duration as WireDuration;
use sandkeeper_control_leader::secrets::is_sealed;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::create_sandbox_request::Expiry as WireExpiry;
/// The default delay before a LOST sandbox is recreated, in seconds. It outlasts a machine's reboot.
pub use sandkeeper_statemachine::limits::DEFAULT_RECOVERY_TIMEOUT_SECONDS;
use sandkeeper_statemachine::limits::check_create;
use sandkeeper_statemachine::{
    Actor, Command, CreateSandbox, Expiry, FailurePolicy, FromTemplate, Mode, NetworkMode, Rejection,
    Request, RequestId, Resources, SandboxName, SandboxSpec, SharedSpec, TextMap, Timestamp,
};
use sandkeeper_vocabulary::nanos::HOUR;

use super::lifecycle::lifecycle;
use super::{network, options};
use crate::services::convert::durations::{self, nanos_of};
use crate::services::convert::volume::request as volume_request;
use crate::services::convert::{Fields, Retention};
/// The default time that a create waits for capacity, in nanoseconds: one hour.
pub const DEFAULT_CAPACITY_TIMEOUT_NANOS: i64 = HOUR;

/// Decodes a create.
///
/// # Errors
/// Every violation.
pub(crate) fn create(
    wire: v1::CreateSandboxRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    fields.size(&wire);
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let create = decode(&mut fields, wire, caller.id.clone());
    fields.done()?;
    Ok(Request { actor, id: Some(caller), command: Command::CreateSandbox(Box::new(create)) })
}

/// Decodes a create except for its request id, and records violations in `fields`.
pub(in crate::services::convert) fn decode(
    fields: &mut Fields,
    mut wire: v1::CreateSandboxRequest,
    request_id: RequestId,
) -> CreateSandbox {
    let lifecycle = lifecycle(fields, &mut wire);
    let failure_policy = failure_policy(fields, wire.failure_policy);
    let wait = wait(fields, &wire);
    let queue = queue_timeout(fields, wire.queue_timeout, wire.wait_for_capacity);
    let is_streamed = matches!(request_id, RequestId::Stream { .. });
    fields.require(queue.is_none() || !is_streamed, "queue_timeout", "cannot be used in a stream");
    let volumes = volume_request::from_create(fields, &wire);
    let options = options::from_create(fields, &wire);
    let from_template = from_template(fields, &wire);
    let mode = if from_template.is_some() { Mode::Strong } else { mode(fields, wire.mode) };
    let secrets = sealed(fields, wire.secret_envs);
    let expiry = wire.expiry.and_then(|expiry| read_expiry(fields, expiry));
    let mut spec = SandboxSpec {
        name: SandboxName {
            namespace: fields.label_or_default("namespace", &wire.namespace),
            name: fields.label("name", &wire.name),
        },
        template: SharedSpec {
            owner: None,
            image: wire.image,
            command: wire.command,
            args: wire.args,
            envs: wire.envs.into(),
            working_dir: wire.working_dir,
            ports: ports(fields, &wire.exposed_ports),
            network: network::decode(fields, wire.network, &wire.host_ports),
            resources: wanted_resources(fields, wire.resources),
            pool: fields.label_or_default("pool_ref", &wire.pool_ref),
            runtime_class: (!wire.runtime_class.is_empty()).then(|| wire.runtime_class.into()),
            volumes: None,
            isolation: None,
            secrets,
            options: options.stored(),
            origin: None,
            job: None,
            job_needs: None,
            cluster_image: None,
            kept_files: None,
            layer: None,
            lost_files: None,
            build: None,
            lifetime_end: None,
            run_limit: None,
            agent_selector: wire.agent_selector.into(),
        }
        .into(),
        mode,
        request_id,
        lifecycle,
        read_only_root: wire.read_only_root,
    };
    // The decider does this for a create from a template, which may name the network.
    if spec.template.options().controls_egress() && from_template.is_none() {
        spec.template_mut().network.mode.get_or_insert(NetworkMode::Bridge);
    }
    let mut create = CreateSandbox {
        spec,
        volumes,
        from_template,
        labels: wire.labels.into(),
        expiry,
        failure_policy,
        recovery_timeout_seconds: recovery_timeout(wire.recovery_timeout_seconds),
        wait,
        queue,
    };
    // Some options need an image, which may be the template's. The decider checks the create again once it is merged.
    let inherits_image = create.from_template.is_some() && create.spec.template.image.is_empty();
    if inherits_image {
        create.spec.template_mut().image.push_str("inherited");
    }
    fields.check(check_create(&create));
    if inherits_image {
        create.spec.template_mut().image = String::new();
    }
    create
}

fn from_template(fields: &mut Fields, wire: &v1::CreateSandboxRequest) -> Option<Box<FromTemplate>> {
    let has_template = wire.template_namespace.is_empty() || !wire.template.is_empty();
    fields.require(has_template, "template_namespace", "requires template");
    let name = fields.optional("template", &wire.template)?;
    let is_strong = wire.mode == 0 || mode(fields, wire.mode) == Mode::Strong;
    fields.require(is_strong, "mode", "must be STRONG or unset for a create from a template");
    Some(Box::new(FromTemplate {
        name,
        // Naming the sandbox's own namespace needs no newer cluster version.
        namespace: fields
            .optional("template_namespace", &wire.template_namespace)
            .filter(|_| wire.template_namespace != wire.namespace),
        sets_pool: !wire.pool_ref.is_empty(),
        sets_failure_policy: wire.failure_policy != 0,
        sets_recovery_timeout: wire.recovery_timeout_seconds != 0,
    }))
}

/// Decodes secrets that `services/seal.rs` has sealed.
pub(in crate::services::convert) fn sealed(
    fields: &mut Fields,
    secrets: BTreeMap<String, String>,
) -> Option<TextMap> {
    // A handler that forgets to seal must not put values into the log.
    fields.require(
        secrets.values().all(|text| is_sealed(text)),
        "secret_envs",
        "cannot be used in this call",
    );
    (!secrets.is_empty()).then(|| secrets.into())
}

fn mode(fields: &mut Fields, value: i32) -> Mode {
    match fields.enum_value("mode", value) {
        Some(v1::Mode::Strong) => Mode::Strong,
        Some(v1::Mode::Unspecified | v1::Mode::Fast) | None => Mode::Fast,
    }
}

pub(in crate::services::convert) fn failure_policy(fields: &mut Fields, value: i32) -> FailurePolicy {
    match fields.enum_value("failure_policy", value) {
        Some(v1::FailurePolicy::AutoRecreate) => FailurePolicy::AutoRecreate,
        Some(v1::FailurePolicy::Unspecified | v1::FailurePolicy::Manual) | None => FailurePolicy::Manual,
    }
}

pub(in crate::services::convert) fn recovery_timeout(seconds: u32) -> u32 {
    if seconds == 0 { DEFAULT_RECOVERY_TIMEOUT_SECONDS } else { seconds }
}

fn wait(fields: &mut Fields, wire: &v1::CreateSandboxRequest) -> Option<i64> {
    match (wire.wait_for_capacity, &wire.capacity_timeout) {
        (false, None) => None,
        (false, Some(_)) => {
            fields.refuse("capacity_timeout", "requires wait_for_capacity");
            None
        }
        (true, None) => Some(DEFAULT_CAPACITY_TIMEOUT_NANOS),
        (true, Some(timeout)) => durations::positive(fields, "capacity_timeout", timeout),
    }
}

/// Decodes a queue timeout to nanoseconds.
pub(in crate::services::convert) fn queue_timeout(
    fields: &mut Fields,
    wire: Option<WireDuration>,
    wait_for_capacity: bool,
) -> Option<i64> {
    let nanos = nanos_of(&wire?).filter(|nanos| (0..=DEFAULT_CAPACITY_TIMEOUT_NANOS).contains(nanos));
    fields.require(nanos.is_some(), "queue_timeout", "must be between 0 and 1 hour");
    fields.require(!wait_for_capacity, "queue_timeout", "cannot be set for a job, or with wait_for_capacity");
    nanos
}

fn read_expiry(fields: &mut Fields, wire: WireExpiry) -> Option<Expiry> {
    match wire {
        WireExpiry::Ttl(ttl) => durations::positive(fields, "ttl", &ttl).map(Expiry::After),
        WireExpiry::ExpireTime(time) if time > 0 => Some(Expiry::At(Timestamp(time))),
        WireExpiry::ExpireTime(_) => {
            fields.refuse("expire_time", "must be in the future; omit it for a sandbox that never expires");
            None
        }
    }
}

fn ports(fields: &mut Fields, wire: &[i32]) -> Vec<u16> {
    // A request can hold half a million ports, but over 1,000 are rejected anyway.
    wire.iter().take(1_000).filter_map(|port| fields.port("exposed_ports", *port)).collect()
}

fn wanted_resources(fields: &mut Fields, wire: Option<v1::Resources>) -> Resources {
    let mut amount = |field: &str, value: Option<i64>| match value {
        None => 0,
        Some(value) if value > 0 => value.cast_unsigned(),
        Some(value) => {
            fields.refuse(
                field,
                format!("must be more than 0, is {value}; omit it to request no specific amount"),
            );
            0
        }
    };
    let wire = wire.unwrap_or_default();
    Resources {
        cpu_millis: amount("resources.cpu_millis", wire.cpu_millis),
        memory_bytes: amount("resources.memory_bytes", wire.memory_bytes),
    }
}
