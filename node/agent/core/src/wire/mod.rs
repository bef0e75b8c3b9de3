//! All conversions between wire types and the agent's own.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::capacity::Capacity;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::lease::LeaseTerms;
use sandkeeper_agent_base::ledger::Incarnation;
use sandkeeper_agent_base::spec::{
    Check, EgressPlan, ImageMount, NetworkMode, Probe, Reservation, SandboxSpec, is_usable_id,
};
use sandkeeper_agent_base::table::Order;
use sandkeeper_agent_images::ImageName;
use sandkeeper_proto::v1;
use sandkeeper_supervisor::PAUSE;

use crate::plan::{Body, Command, Update};

mod capabilities;
mod reports;
mod summary;
mod volumes;

pub(crate) use capabilities::{capabilities, host_dirs, machine_features, with_suspension};
pub(crate) use reports::{inventory, message, pong, refusal, report, reports};
pub(crate) use summary::summary;
pub(crate) use volumes::volume_inventory;

/// The default period and timeout of a probe.
const DEFAULT_PROBE_TIME: Duration = Duration::from_secs(1);

pub(crate) fn capacity(capacity: Capacity) -> v1::Capacity {
    v1::Capacity {
        slots: capacity.slots,
        cpu_millis: capacity.cpu_millis,
        memory_bytes: capacity.memory_bytes,
        disk_bytes: 0,
    }
}

pub(crate) fn incarnation(incarnation: &Incarnation) -> v1::Incarnation {
    v1::Incarnation { ledger_id: incarnation.ledger_id.clone(), start: incarnation.start }
}

/// The command in a message, or `None` if it has none. `now`: when it was received. `heard`: see [`Order`].
/// `cluster_id`: the label for a sandbox that it creates.
pub(crate) fn command(
    session: u64,
    message: v1::ServerMessage,
    now: BootTime,
    heard: Option<BootTime>,
    cluster_id: String,
) -> Option<Command> {
    use v1::server_message::Body as Wire;
    let body = match message.body? {
        Wire::Create(create) => create_body(create, now, heard, cluster_id),
        Wire::Adopt(adopt) => Body::Adopt { sandbox_id: adopt.sandbox_id, generation: adopt.generation },
        Wire::Terminate(terminate) => {
            let v1::TerminateCommand {
                sandbox_id,
                generation,
                termination_grace,
                shut_down,
                layer_generation,
            } = terminate;
            // An invalid duration is ignored, so the sandbox's own applies.
            let grace = termination_grace.and_then(|grace| Duration::try_from(grace).ok());
            let kept_layer = (layer_generation > 0).then_some(layer_generation);
            Body::Terminate { sandbox_id, generation, grace, shut_down, kept_layer }
        }
        Wire::Update(update) => Body::Update(Update {
            sandbox_id: update.sandbox_id,
            generation: update.generation,
            expires_at: update.expires_in_nanos.map(|nanos| now.after_nanos(nanos)),
            expire_time: update.expire_time,
            lease: update.lease.map(terms),
            idle_timeout: idle_timeout(update.idle_timeout_millis),
            frozen: update.frozen,
            keep_probing: update.keep_probing,
            egress_plan: update.egress_plan.map(|plan| EgressPlan::or_closed(Ok(*plan))),
            limits: update.resources.map(|limits| Capacity {
                slots: 1,
                cpu_millis: limits.cpu_millis().unsigned_abs(),
                memory_bytes: limits.memory_bytes().unsigned_abs(),
            }),
            reservation: update.reservation.map(reservation),
        }),
        Wire::InventoryRequest(v1::InventoryRequest {}) => Body::Inventory,
        Wire::SummaryRequest(request) => Body::Summary { named: request.sandbox_ids.into_iter().collect() },
        Wire::VolumePlan(plan) => Body::VolumePlan(plan),
        Wire::LayerPlan(plan) => Body::LayerPlan(plan),
        Wire::Welcome(_)
        | Wire::HeartbeatAck(_)
        | Wire::OpenTunnel(_)
        | Wire::Ping(_)
        | Wire::Prefetch(_)
        | Wire::IndexImages(_)
        | Wire::Goodbye(_)
        | Wire::Members(_) => return None,
    };
    let incarnation = message.incarnation.unwrap_or_default();
    Some(Command {
        session,
        term: message.term,
        sequence: message.sequence,
        incarnation: Incarnation { ledger_id: incarnation.ledger_id, start: incarnation.start },
        body,
    })
}

fn create_body(
    create: v1::CreateCommand,
    now: BootTime,
    heard: Option<BootTime>,
    cluster_id: String,
) -> Body {
    let sandbox_id = create.sandbox_id.clone();
    let generation = create.generation;
    match order(create, now, heard, cluster_id) {
        Ok(order) => Body::Create(order),
        Err(SpecRefusal { reason }) => Body::Unusable { sandbox_id, generation, reason },
    }
}

/// A negative amount is invalid, and reserves the limit in full.
fn reservation(amounts: v1::Resources) -> Reservation {
    Reservation {
        cpu_millis: u64::try_from(amounts.cpu_millis()).unwrap_or(u64::MAX),
        memory_bytes: u64::try_from(amounts.memory_bytes()).unwrap_or(u64::MAX),
    }
}

fn idle_timeout(millis: u64) -> Option<Duration> {
    (millis > 0).then(|| Duration::from_millis(millis))
}

fn terms(lease: v1::Lease) -> LeaseTerms {
    LeaseTerms { length: Duration::from_millis(lease.length_millis), revision: lease.revision }
}

fn order(
    create: v1::CreateCommand,
    now: BootTime,
    heard: Option<BootTime>,
    cluster_id: String,
) -> Result<Order, SpecRefusal> {
    if !is_usable_id(&create.sandbox_id) {
        return Err(format!("sandbox id {:?} is not a valid directory name", create.sandbox_id).into());
    }
    let network = match create.network() {
        // The leader predates network modes.
        v1::NetworkMode::Unspecified | v1::NetworkMode::Host => NetworkMode::Host,
        v1::NetworkMode::None => NetworkMode::None,
        v1::NetworkMode::Bridge => NetworkMode::Bridge,
    };
    let resources = create.resources.unwrap_or_default();
    let amount = |name: &str, value: Option<i64>| {
        let value = value.unwrap_or(0);
        u64::try_from(value).map_err(|_| format!("{name} is {value}, but must not be negative"))
    };
    let host_ports = create.host_ports.iter().map(|(inside, outside)| Ok((port(*inside)?, port(*outside)?)));
    let host_ports = host_ports.collect::<Result<_, String>>()?;
    let volumes = volumes::attached(create.volumes)?;
    ImageName::check_unreserved(&create.image).map_err(|error| error.to_string())?;
    let cluster_image =
        create.cluster_image.map(|image| ImageName::in_cluster(&image.namespace, &image.digest));
    let cluster_image = cluster_image.transpose().map_err(|error| error.to_string())?;
    Ok(Order {
        expires_at: create.expires_in_nanos.map(|nanos| now.after_nanos(nanos)),
        expire_time: create.expire_time,
        lease: create.lease.map(terms),
        heard,
        idle_timeout: idle_timeout(create.idle_timeout_millis),
        spec: Arc::new(SandboxSpec {
            cpu_millis: amount("cpu_millis", resources.cpu_millis)?,
            memory_bytes: amount("memory_bytes", resources.memory_bytes)?,
            reservation: create.reservation.map(reservation),
            devices: create.devices,
            ports: create.exposed_ports.into_iter().map(port).collect::<Result<_, _>>()?,
            sandbox_id: create.sandbox_id,
            generation: create.generation,
            namespace: create.namespace,
            name: create.name,
            create_timestamp: create.create_timestamp,
            image: create.image,
            cluster_image: cluster_image.as_ref().map(ImageName::to_string),
            layer_generation: (create.layer_generation > 0).then_some(create.layer_generation),
            build: create.build,
            may_run_cases: create.may_run_cases,
            command: if create.build { vec![PAUSE.to_owned()] } else { create.command },
            args: create.args,
            envs: create.envs,
            secret_envs: create.secret_envs.into(),
            working_dir: create.working_dir,
            labels: create.labels,
            cluster_id,
            network,
            host_ports,
            readiness: create.readiness.map(probe).transpose()?,
            start_timeout: time("start_timeout", create.start_timeout)?,
            termination_grace: time("termination_grace", create.termination_grace)?,
            read_only_root: create.read_only_root,
            restore: create.restore.map(|memory| volumes::restore(memory, &volumes)).transpose()?,
            volumes,
            no_init: create.no_init,
            image_mounts: create.image_mounts.into_iter().map(image_mount).collect::<Result<_, _>>()?,
            // Dockerfiles use sudo, and nested containers and FUSE need setuid programs.
            allow_setuid: create.allow_setuid
                || create.build
                || create.options.as_ref().is_some_and(|options| options.nesting),
            options: create.options,
            egress: create.egress.as_ref().map(egress).transpose()?,
            authority: create
                .egress_plan
                .as_ref()
                .map(|plan| plan.authority.clone())
                .filter(|pem| !pem.is_empty()),
            egress_plan: create.egress_plan.map(|plan| EgressPlan::new(*plan)).transpose()?,
        }),
    })
}

fn image_mount(v1::ImageMount { image, path }: v1::ImageMount) -> Result<ImageMount, String> {
    let image = image.unwrap_or_default();
    let name = ImageName::in_cluster(&image.namespace, &image.digest).map_err(|error| error.to_string())?;
    Ok(ImageMount { image: name.to_string(), path })
}

fn egress(egress: &v1::Egress) -> Result<Vec<ipnet::IpNet>, String> {
    let network = |text: &String| text.parse().map_err(|_| format!("egress: {text:?} is not a network"));
    egress.allow.iter().map(network).collect()
}

fn port(port: i32) -> Result<u16, String> {
    u16::try_from(port).ok().filter(|port| *port > 0).ok_or_else(|| format!("{port} is not a valid port"))
}

/// Converts a network mode to its wire type.
pub(crate) fn network(network: NetworkMode) -> v1::NetworkMode {
    match network {
        NetworkMode::None => v1::NetworkMode::None,
        NetworkMode::Host => v1::NetworkMode::Host,
        NetworkMode::Bridge => v1::NetworkMode::Bridge,
    }
}

fn time(name: &str, time: Option<prost_types::Duration>) -> Result<Option<Duration>, String> {
    let duration = time.map(Duration::try_from).transpose();
    duration.map_err(|_| format!("{name} must not be negative"))
}

fn probe(probe: v1::Probe) -> Result<Probe, String> {
    use v1::probe::Check as Wire;
    let check = match probe.check.ok_or("the readiness probe has no check")? {
        Wire::Command(check) => Check::Command(check.command),
        Wire::Tcp(check) => Check::Tcp(port(check.port)?),
        Wire::Http(check) => Check::Http { port: port(check.port)?, path: check.path },
    };
    Ok(Probe {
        check,
        initial_delay: time("readiness.initial_delay", probe.initial_delay)?.unwrap_or_default(),
        period: time("readiness.period", probe.period)?.unwrap_or(DEFAULT_PROBE_TIME),
        timeout: time("readiness.timeout", probe.timeout)?.unwrap_or(DEFAULT_PROBE_TIME),
        failure_threshold: probe.failure_threshold,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn create(id: &str) -> v1::CreateCommand {
        v1::CreateCommand { sandbox_id: id.to_owned(), generation: 1, ..v1::CreateCommand::default() }
    }

    #[test]
    fn an_invalid_command_names_the_field_and_value() {
        let resources = Some(v1::Resources { cpu_millis: Some(-5), memory_bytes: None });
        for (bad, says) in [
            (create("../etc"), "../etc"),
            (
                v1::CreateCommand { restore: Some(v1::SavedMemory::default()), ..create("a") },
                "no machine volume",
            ),
            (v1::CreateCommand { resources, ..create("a") }, "cpu_millis is -5"),
            (
                v1::CreateCommand { exposed_ports: vec![80, 65_536], ..create("a") },
                "65536 is not a valid port",
            ),
            (v1::CreateCommand { exposed_ports: vec![0], ..create("a") }, "0 is not a valid port"),
        ] {
            let Body::Unusable { reason, .. } = create_body(bad, BootTime(0), None, String::new()) else {
                panic!("{says} is usable")
            };
            assert!(reason.contains(says), "{reason}");
        }
    }

    #[test]
    fn a_reservation_is_reported_with_both_amounts() {
        let resources = Some(v1::Resources { cpu_millis: Some(1_000), memory_bytes: None });
        let reservation = Some(v1::Resources { cpu_millis: Some(50), memory_bytes: None });
        let devices = vec!["nvidia.com/gpu=0".to_owned()];
        let command = v1::CreateCommand { resources, reservation, devices: devices.clone(), ..create("a") };
        let spec = order(command, BootTime(0), None, String::new()).unwrap().spec;
        assert_eq!(spec.devices, devices);
        assert_eq!(spec.needs(), Capacity { slots: 1, cpu_millis: 50, memory_bytes: 0 });
        assert_eq!(
            reports::reserved(&spec),
            Some(v1::Resources { cpu_millis: Some(50), memory_bytes: Some(0) })
        );
    }

    #[test]
    fn fuzz_server_messages() {
        use prost::Message as _;
        use v1::server_message::Body as Wire;
        let time = Some(prost_types::Duration { seconds: i64::MAX, nanos: 999_999_999 });
        let lease = Some(v1::Lease { length_millis: u64::MAX, revision: 3 });
        let check = v1::probe::Check::Http(v1::HttpCheck { port: 80, path: "/ready".into() });
        let volume = v1::AttachedVolume {
            volume_id: uuid::Uuid::max().to_string(),
            kind: v1::VolumeKind::Named.into(),
            path: "/data".into(),
            ..Default::default()
        };
        let full = v1::CreateCommand {
            exposed_ports: vec![80],
            host_ports: [(80, 30_080)].into(),
            resources: Some(v1::Resources { cpu_millis: Some(500), memory_bytes: Some(1 << 30) }),
            expires_in_nanos: Some(i64::MAX),
            lease,
            readiness: Some(v1::Probe { check: Some(check), period: time, ..Default::default() }),
            start_timeout: time,
            volumes: vec![volume],
            ..create("a")
        };
        let update = v1::UpdateCommand { expires_in_nanos: Some(i64::MIN), lease, ..Default::default() };
        let terminate = v1::TerminateCommand { termination_grace: time, ..Default::default() };
        let samples = [Wire::Create(full), Wire::Update(update), Wire::Terminate(terminate)]
            .map(|body| v1::ServerMessage { body: Some(body), ..Default::default() }.encode_to_vec());
        test_fuzz::fuzz!("server messages", samples, |bytes: &[u8]| {
            let Ok(message) = v1::ServerMessage::decode(bytes) else { return false };
            let Some(command) = command(1, message, BootTime::now(), None, String::new()) else {
                return false;
            };
            if let Body::Create(order) = command.body {
                assert!(is_usable_id(&order.spec.sandbox_id));
            }
            true
        });
    }
}
