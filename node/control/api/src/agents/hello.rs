//! Decodes an agent's hello.

use sandkeeper_control_wire::{FieldError, in_field, mode_of};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AgentSpec, Capabilities, Capacity, HostDir, Incarnation, Label, NetworkMode, PortRange, State,
};
use sandkeeper_transport::address::Host;
use tonic::Status;
use uuid::Uuid;

/// Why a hello is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(super) struct HelloError(String);

impl From<FieldError> for HelloError {
    fn from(error: FieldError) -> Self {
        Self(error.to_string())
    }
}

impl From<HelloError> for Status {
    fn from(error: HelloError) -> Self {
        Self::invalid_argument(error.0)
    }
}

/// The spec of the agent that sent `hello`. Its devices can change, so the session keeps them apart.
pub(super) fn agent_spec(hello: &v1::Hello) -> Result<AgentSpec, HelloError> {
    let incarnation =
        hello.incarnation.as_ref().ok_or_else(|| HelloError("hello.incarnation is missing".to_owned()))?;
    let capacity = hello.capacity.unwrap_or_default();
    let pool = if hello.pool.is_empty() {
        Label::default_name()
    } else {
        in_field("hello.pool", hello.pool.parse())?
    };
    Ok(AgentSpec {
        agent_id: in_field("hello.agent_id", hello.agent_id.parse())?,
        incarnation: Incarnation {
            ledger: Uuid::try_parse(&incarnation.ledger_id)
                .map_err(|_| HelloError("hello.incarnation.ledger_id is not a UUID".to_owned()))?,
            start: incarnation.start,
        },
        capacity: Capacity {
            slots: capacity.slots,
            cpu_millis: capacity.cpu_millis,
            memory_bytes: capacity.memory_bytes,
        },
        disk_bytes: (capacity.disk_bytes > 0).then_some(capacity.disk_bytes),
        labels: hello.labels.clone().into(),
        pool,
        runtime: hello.runtime.clone(),
        capabilities: capabilities(hello)?,
        version: hello.version.clone(),
        host: hello.host.clone(),
        networks: networks(hello)?,
        port_range: port_range(hello.port_range)?,
        devices: None,
    })
}

fn capabilities(hello: &v1::Hello) -> Result<Option<Capabilities>, HelloError> {
    let Some(declared) = &hello.capabilities else { return Ok(None) };
    let mut capabilities = Capabilities::new(&declared.features, &declared.runtime_classes);
    for dir in &hello.host_dirs {
        let label = |text: &String| in_field("hello.host_dirs", text.parse::<Label>());
        let namespaces = dir.namespaces.iter().map(label).collect::<Result<_, _>>()?;
        capabilities.host_dirs.get_or_insert_default().push(HostDir::new(
            label(&dir.name)?,
            namespaces,
            dir.writable,
        ));
    }
    Ok(Some(capabilities))
}

/// Rejects a host that would give sandboxes endpoints that nobody can dial. Release 0.1.0 accepted any host, so an
/// agent that has joined a cluster may keep the one it has.
pub(super) fn check_host(spec: &AgentSpec, has_joined: bool, state: &State) -> Result<(), HelloError> {
    let Err(error) = spec.host.parse::<Host>() else { return Ok(()) };
    // After a restore, or on a node that is catching up, the state may lack an agent that has joined.
    if state.agent(&spec.agent_id).map_or(has_joined, |recorded| recorded.spec.host == spec.host) {
        return Ok(());
    }
    Err(HelloError(format!("hello.host: {error}; set the agent's --host to a host name or an IP address")))
}

/// An agent that lists no network modes supports only the host network.
fn networks(hello: &v1::Hello) -> Result<Vec<NetworkMode>, HelloError> {
    if hello.networks.is_empty() {
        return Ok(vec![NetworkMode::Host]);
    }
    // Modes that this version does not know are never requested, so they are ignored.
    let known: Vec<_> = hello.networks().filter_map(mode_of).collect();
    if known.is_empty() {
        Err(HelloError("hello.networks: contains no known network".to_owned()))
    } else {
        Ok(known)
    }
}

fn port_range(wire: Option<v1::PortRange>) -> Result<PortRange, HelloError> {
    let Some(v1::PortRange { first, last }) = wire else { return Ok(PortRange::default()) };
    match (u16::try_from(first), u16::try_from(last)) {
        (Ok(first), Ok(last)) => Ok(PortRange { first, last }),
        _ => Err(HelloError(format!("hello.port_range: {first} to {last} is not a valid port range"))),
    }
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Actor, Command};
    use test_lives::world::{World, agent};

    use super::*;

    #[test]
    fn only_an_agent_that_has_joined_may_keep_an_invalid_host() {
        let mut world = World::with_agent();
        let valid = AgentSpec::clone(&world.state.agent(&agent()).unwrap().spec);
        let invalid =
            AgentSpec { host: "worker:80".into(), agent_id: "a2".parse().unwrap(), ..valid.clone() };
        assert!(check_host(&invalid, false, &world.state).unwrap_err().0.contains("must not have a port"));
        assert_eq!(check_host(&invalid, true, &world.state), Ok(()));
        world.run(Command::RegisterAgent(Box::new(invalid.clone())), Actor::Agent(invalid.agent_id.clone()));
        assert_eq!(check_host(&invalid, true, &world.state), Ok(()));
        assert!(check_host(&AgentSpec { host: String::new(), ..valid }, true, &world.state).is_err());
    }

    #[test]
    fn fuzz_agent_hello() {
        use prost::Message as _;
        let hello = v1::Hello {
            agent_id: "a2".into(),
            incarnation: Some(v1::Incarnation { ledger_id: Uuid::max().to_string(), start: 1 }),
            capacity: Some(v1::Capacity {
                slots: 8,
                cpu_millis: 8_000,
                memory_bytes: 1 << 34,
                disk_bytes: 1 << 40,
            }),
            labels: [("zone".into(), "a".into())].into(),
            host: "worker.example".into(),
            networks: vec![v1::NetworkMode::Bridge.into()],
            port_range: Some(v1::PortRange { first: 30_000, last: 30_100 }),
            capabilities: Some(v1::Capabilities { features: vec!["images".into()], runtime_classes: vec![] }),
            ..v1::Hello::default()
        };
        let world = World::with_agent();
        test_fuzz::fuzz!("agent hello", [hello.encode_to_vec()], |bytes: &[u8]| {
            let Ok(Ok(spec)) = v1::Hello::decode(bytes).map(|hello| agent_spec(&hello)) else { return false };
            let is_valid = check_host(&spec, false, &world.state).is_ok();
            let actor = Actor::Agent(spec.agent_id.clone());
            let command = Command::RegisterAgent(Box::new(spec));
            is_valid
                & world.clone().ask(&sandkeeper_statemachine::Request { actor, id: None, command }).is_ok()
        });
    }
}
