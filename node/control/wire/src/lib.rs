//! Conversions between state machine types and protobuf types that both the API and the agent protocol use.
//!
//! Internal to Sandkeeper: any release may change it.

use std::collections::BTreeMap;

use prost_types::Duration as WireDuration;
use sandkeeper_proto::v1::probe::Check as WireCheck;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{
    Actor, CatalogAction, CatalogCommand, Check, Checkpoint, ClusterImage, Command, Connection, EgressRules,
    ExpiryPolicy, IdleAction, Incarnation, InvalidName, Label, NetworkMode, Probe, Request, Resources,
    SandboxOptions, SandboxSpec, SharedSpec, State, StoredBlob, VolumeKind,
};
use sandkeeper_store::{BlobRef, CheckpointRef};
use sandkeeper_vocabulary::nanos::SECOND;
use smol_str::SmolStr;

/// The main command that agents provide themselves. It only waits.
pub const PAUSE: &str = ":pause";

/// Encodes resources. An amount of 0 is left out.
pub fn resources(amounts: Resources) -> v1::Resources {
    let given = |value: u64| (value > 0).then(|| i64::try_from(value).unwrap_or(i64::MAX));
    v1::Resources { cpu_millis: given(amounts.cpu_millis), memory_bytes: given(amounts.memory_bytes) }
}

/// Decodes a network mode. `None` if it is unspecified.
pub fn mode_of(wire: v1::NetworkMode) -> Option<NetworkMode> {
    match wire {
        v1::NetworkMode::Unspecified => None,
        v1::NetworkMode::None => Some(NetworkMode::None),
        v1::NetworkMode::Host => Some(NetworkMode::Host),
        v1::NetworkMode::Bridge => Some(NetworkMode::Bridge),
    }
}

/// Encodes a network mode.
pub fn mode(mode: NetworkMode) -> v1::NetworkMode {
    match mode {
        NetworkMode::None => v1::NetworkMode::None,
        NetworkMode::Host => v1::NetworkMode::Host,
        NetworkMode::Bridge => v1::NetworkMode::Bridge,
    }
}

/// Encodes the host ports of an allocation, by the sandbox's port.
pub fn host_ports(connection: &Connection) -> BTreeMap<i32, i32> {
    connection.ports.iter().map(|mapping| (mapping.port.into(), mapping.host_port.into())).collect()
}

/// Encodes a duration in nanoseconds.
#[expect(clippy::missing_panics_doc, reason = "the remainder always fits")]
pub fn duration(nanos: i64) -> WireDuration {
    let part = i32::try_from(nanos % SECOND).expect("less than a second has less than 2^31 nanoseconds");
    WireDuration { seconds: nanos / SECOND, nanos: part }
}

/// Encodes a list of short strings.
pub fn texts(texts: &[SmolStr]) -> Vec<String> {
    texts.iter().map(ToString::to_string).collect()
}

/// Encodes an allow list.
pub fn allow_list(rules: &[SmolStr]) -> v1::Egress {
    v1::Egress { allow: texts(rules) }
}

/// Encodes the allow list of a sandbox, if it has one.
pub fn egress(options: &SandboxOptions) -> Option<v1::Egress> {
    options.egress_rules().allow.as_deref().map(allow_list)
}

/// Encodes an allow list and a deny list.
pub fn egress_rules(rules: &EgressRules) -> v1::EgressRules {
    v1::EgressRules { egress: rules.allow.as_deref().map(allow_list), deny: texts(&rules.deny) }
}

/// Identifies the header rules of a sandbox, in their order, and the versions of their secrets.
pub fn egress_sources(state: &State, spec: &SandboxSpec) -> v1::EgressSources {
    let namespace = &spec.name.namespace;
    let headers = &spec.template.options().egress_options().headers;
    let digest = |rule: &str| {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, rule.as_bytes());
        hash.as_ref().first_chunk().copied().map_or(0, u64::from_be_bytes)
    };
    let with_time = |name: &SmolStr| {
        (name.to_string(), state.secret(namespace, name).map_or(0, |secret| secret.updated.0))
    };
    v1::EgressSources {
        namespace: namespace.to_string(),
        header_digests: headers.iter().map(|header| digest(&header.rule)).collect(),
        secret_times: headers.iter().flat_map(|header| &header.secrets).map(with_time).collect(),
    }
}

/// Encodes the options that are fields of [`v1::SandboxOptions`]. `None` if none of them is set.
pub fn wire_options(options: &SandboxOptions) -> Option<Box<v1::SandboxOptions>> {
    let expiry = options.on_expiry;
    let egress = options.egress_options();
    let action = |policy: ExpiryPolicy| {
        if policy.action == IdleAction::Stop { v1::ExpiryAction::Stop } else { v1::ExpiryAction::Suspend }
    };
    let wire = v1::SandboxOptions {
        on_expiry: expiry.map_or_default(action).into(),
        paused_retention: expiry.and_then(|policy| policy.paused_retention).map(duration),
        resume_ttl: expiry.map(|policy| duration(policy.resume_ttl)),
        auto_resume: expiry.is_some_and(|policy| policy.auto_resume),
        egress_deny: texts(&egress.deny),
        egress_headers: egress.headers.iter().map(|header| header.rule.clone()).collect(),
        egress_intercept: egress.intercept,
        always_pull: options.always_pulls(),
        nesting: options.has_nesting(),
        show_limits: options.shows_limits(),
        save_memory: options.saves_memory(),
        keep_files: options.keeps_files(),
        devices: options.devices().iter().map(ToString::to_string).collect(),
        no_activity: !options.records_activity(),
        idle_cpu_millis: options.idle_cpu_millis.unwrap_or(0),
        mount_hosts: options.host_mounts().iter().map(ToString::to_string).collect(),
        mount_images: options
            .image_mounts()
            .iter()
            .map(|mount| format!("{}:{}", mount.name, mount.path))
            .collect(),
    };
    (wire != v1::SandboxOptions::default()).then(|| Box::new(wire))
}

/// Encodes a probe.
pub fn wire_probe(probe: &Probe) -> v1::Probe {
    let check = match &probe.check {
        Check::Command(command) => WireCheck::Command(v1::CommandCheck { command: command.clone() }),
        Check::Tcp(port) => WireCheck::Tcp(v1::TcpCheck { port: (*port).into() }),
        Check::Http { port, path } => {
            WireCheck::Http(v1::HttpCheck { port: (*port).into(), path: path.clone() })
        }
    };
    v1::Probe {
        check: Some(check),
        initial_delay: (probe.initial_delay > 0).then(|| duration(probe.initial_delay)),
        period: Some(duration(probe.period)),
        timeout: Some(duration(probe.timeout)),
        failure_threshold: probe.failure_threshold,
    }
}

/// Encodes the kind of a volume.
pub fn volume_kind(kind: VolumeKind) -> v1::VolumeKind {
    match kind {
        VolumeKind::Named => v1::VolumeKind::Named,
        VolumeKind::Home => v1::VolumeKind::Home,
        VolumeKind::Disk => v1::VolumeKind::Disk,
        VolumeKind::Machine => v1::VolumeKind::Machine,
    }
}

/// How the store names a checkpoint.
pub fn stored(checkpoint: &Checkpoint) -> CheckpointRef {
    CheckpointRef { name: checkpoint.name.clone(), digest: checkpoint.digest.clone() }
}

/// A blob as the store names it.
pub fn blob_ref(blob: StoredBlob) -> BlobRef {
    BlobRef { cluster: blob.cluster, id: blob.object }
}

/// Encodes the reference to a cluster image.
pub fn cluster_image(image: &ClusterImage) -> v1::ClusterImage {
    v1::ClusterImage { namespace: image.namespace.to_string(), digest: image.digest.to_string() }
}

/// Empty unless the spec has a cluster image.
pub fn image_digest(spec: &SharedSpec) -> String {
    spec.cluster_image.as_ref().map_or_default(|image| image.digest.to_string())
}

/// A request about a catalog that needs no id.
pub fn catalog_request(actor: Actor, namespace: Label, action: CatalogAction) -> Request {
    Request { actor, id: None, command: Command::Catalog(Box::new(CatalogCommand { namespace, action })) }
}

/// Encodes a checkpoint.
pub fn checkpoint(checkpoint: &Checkpoint) -> v1::Checkpoint {
    let Checkpoint { name, digest, vm_written, time, size_bytes, used_bytes, uploaded_bytes } =
        checkpoint.clone();
    v1::Checkpoint {
        name,
        digest,
        time: time.0,
        size_bytes,
        used_bytes,
        uploaded_bytes,
        vm_written: vm_written.is_some(),
    }
}

/// A field of an agent's message holds an invalid name.
#[derive(Debug, thiserror::Error)]
#[error("{field}: {error}")]
pub struct FieldError {
    field: &'static str,
    error: InvalidName,
}

impl From<FieldError> for String {
    fn from(error: FieldError) -> Self {
        error.to_string()
    }
}

/// Adds the name of the field to the error of parsing it.
///
/// # Errors
/// If `parsed` is one.
pub fn in_field<T>(field: &'static str, parsed: Result<T, InvalidName>) -> Result<T, FieldError> {
    parsed.map_err(|error| FieldError { field, error })
}

/// Encodes an incarnation of an agent.
pub fn incarnation(incarnation: Incarnation) -> v1::Incarnation {
    v1::Incarnation { ledger_id: incarnation.ledger.to_string(), start: incarnation.start }
}
