//! Reservations and devices, from the API to an agent's commands, and from its heartbeats to the API.

use prost_types::FieldMask;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::agent_message::Body as Up;
use sandkeeper_proto::v1::server_message::Body as Down;
use sandkeeper_statemachine::Capabilities;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::rig::Rig;
use super::{LONG, agent, by_name, create};

const FIRST_GPU: &str = "a.com/gpu=0";
const SECOND_GPU: &str = "a.com/gpu=1";

/// The test's end of a fake agent, whose reports name no reservation.
struct Observed {
    up: mpsc::Sender<v1::AgentMessage>,
    received: mpsc::UnboundedReceiver<Down>,
}

impl Observed {
    /// Returns once the agent is registered.
    async fn connect(rig: &Rig, features: &[&str]) -> Self {
        let features = features.iter().map(ToString::to_string).collect();
        let hello = v1::Hello {
            capabilities: Some(v1::Capabilities { features, runtime_classes: Vec::new() }),
            devices: Some(v1::OfferedDevices { names: vec![FIRST_GPU.into()], errors: Vec::new() }),
            ..agent::hello(10)
        };
        let channel = mpsc::channel(64);
        let (seen, received) = mpsc::unbounded_channel();
        let mut this = Self { up: channel.0.clone(), received };
        let observe = move |message: &v1::ServerMessage| drop(seen.send(message.body.clone().unwrap()));
        tokio::spawn(agent::run_observed(rig.agents(), hello, channel, observe));
        while !matches!(this.next().await, Down::InventoryRequest(_)) {}
        this
    }

    async fn next(&mut self) -> Down {
        timeout(LONG, self.received.recv()).await.expect("no message has come").unwrap()
    }

    async fn until_create(&mut self) -> v1::CreateCommand {
        loop {
            if let Down::Create(create) = self.next().await {
                return create;
            }
        }
    }

    async fn until_update(&mut self) -> v1::UpdateCommand {
        loop {
            if let Down::Update(update) = self.next().await {
                return update;
            }
        }
    }

    async fn send(&self, heartbeat: v1::Heartbeat) {
        self.up.send(v1::AgentMessage { body: Some(Up::Heartbeat(heartbeat)) }).await.unwrap();
    }
}

fn cpu(millis: i64) -> v1::Resources {
    v1::Resources { cpu_millis: Some(millis), memory_bytes: None }
}

/// A reservation as agents get it.
fn sent(cpu_millis: i64) -> v1::Resources {
    v1::Resources { memory_bytes: Some(0), ..cpu(cpu_millis) }
}

/// A node whose default namespace overcommits CPU fourfold.
async fn overcommitting() -> Rig {
    let rig = Rig::start().await;
    let rules = v1::SandboxRules { cpu_overcommit_millis: Some(4_000), ..Default::default() };
    rig.access().set_quota(v1::SetQuotaRequest { rules: Some(rules), ..Default::default() }).await.unwrap();
    rig
}

/// Starts the sandbox "web" with one CPU.
async fn start(rig: &Rig, devices: &[&str]) -> v1::Sandbox {
    let devices = devices.iter().map(ToString::to_string).collect();
    let request = v1::CreateSandboxRequest {
        image: "alpine".into(),
        mode: v1::Mode::Strong.into(),
        resources: Some(cpu(1_000)),
        options: Some(Box::new(v1::SandboxOptions { devices, ..Default::default() })),
        ..create("web")
    };
    rig.sandboxes().create_sandbox(request).await.unwrap().into_inner().sandbox.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_gets_reservations_and_devices_and_reports_changes() {
    let rig = overcommitting().await;
    let features =
        [Capabilities::IMAGES, Capabilities::RESIZE, Capabilities::RESERVATIONS, Capabilities::DEVICES];
    let mut agent = Observed::connect(&rig, &features).await;
    let sandbox = start(&rig, &["gpu"]).await;
    assert_eq!(sandbox.reservation, Some(cpu(250)));
    assert_eq!(sandbox.assigned_devices, [FIRST_GPU]);
    let command = agent.until_create().await;
    assert_eq!((command.resources, command.reservation), (Some(cpu(1_000)), Some(sent(250))));
    assert_eq!(command.devices, [FIRST_GPU]);

    let resize = v1::UpdateSandboxRequest {
        r#ref: Some(by_name("web")),
        update_mask: Some(FieldMask { paths: vec!["resources".into()] }),
        resources: Some(cpu(400)),
        ..Default::default()
    };
    rig.sandboxes().update_sandbox(resize).await.unwrap();
    let update = agent.until_update().await;
    assert_eq!((update.resources, update.reservation), (Some(cpu(400)), Some(sent(100))));

    let names = vec![SECOND_GPU.into(), "no name".into()];
    let devices = Some(v1::OfferedDevices { names, errors: vec!["a.json: damaged".into()] });
    agent.send(v1::Heartbeat { number: 2, devices, busy: true, ..Default::default() }).await;
    // An inventory follows the new registration. It names no size, which is therefore sent again.
    assert_eq!(agent.until_update().await.reservation, Some(sent(100)));
    let request = v1::GetAgentRequest { agent_id: "a1".into(), ..Default::default() };
    let record = rig.fleet().get_agent(request).await.unwrap().into_inner().agent.unwrap();
    let held = v1::Device {
        name: FIRST_GPU.into(),
        sandbox_id: sandbox.sandbox_id,
        sandbox: "default/web".into(),
        missing: true,
    };
    assert_eq!(record.devices, [held, v1::Device { name: SECOND_GPU.into(), ..Default::default() }]);
    assert_eq!(record.device_errors[1..], ["a.json: damaged"]);
    assert!(record.busy);
    for line in [
        "sandkeeper_capacity_allocated{resource=\"cpu_millis\"} 100",
        "sandkeeper_capacity_limits{resource=\"cpu_millis\"} 400",
        "sandkeeper_devices_offered 1",
        "sandkeeper_devices_held 1",
        "sandkeeper_agents_busy 1",
    ] {
        rig.until_metric(line).await;
    }
    rig.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_without_the_feature_gets_no_reservation() {
    let rig = overcommitting().await;
    let mut agent = Observed::connect(&rig, &[Capabilities::IMAGES]).await;
    assert_eq!(start(&rig, &[]).await.reservation, None);
    assert_eq!(agent.until_create().await.reservation, None);
    rig.stop().await;
}
