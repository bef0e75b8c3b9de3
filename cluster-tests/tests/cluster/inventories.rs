//! How a leader learns what agents run: summaries, inventories and their order.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, LONG, Raw, eventually, scrape, shell};
use futures::channel::mpsc::{UnboundedSender, unbounded};
use futures::future::join_all;
use futures::stream::{self, StreamExt};
use nix::sys::signal::Signal;
use sandkeeper_client::v1;
use sandkeeper_client::v1::agent_message::Body as Up;
use sandkeeper_client::v1::server_message::Body as Down;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Streaming;

use crate::agents::{heartbeat, hello};

/// The session of a mock agent. It sends heartbeats, and nothing else by itself.
struct Mock {
    up: UnboundedSender<v1::AgentMessage>,
    down: Streaming<v1::ServerMessage>,
    _heartbeats: JoinSet<()>,
}

impl Mock {
    async fn connect(node: &Raw, hello: v1::Hello) -> Self {
        let (up, messages) = unbounded();
        up.unbounded_send(v1::AgentMessage { body: Some(Up::Hello(hello)) }).unwrap();
        let down = node.agents().connect(messages).await.unwrap().into_inner();
        let mut heartbeats = JoinSet::new();
        let sender = up.clone();
        heartbeats.spawn(async move {
            let mut number = 1;
            while sender.unbounded_send(v1::AgentMessage { body: Some(heartbeat(number)) }).is_ok() {
                number += 1;
                sleep(Duration::from_secs(1)).await;
            }
        });
        Self { up, down, _heartbeats: heartbeats }
    }

    fn send(&self, body: Up) {
        self.up.unbounded_send(v1::AgentMessage { body: Some(body) }).unwrap();
    }

    async fn command(&mut self) -> v1::ServerMessage {
        let next = async {
            loop {
                let message = self.down.message().await.unwrap().unwrap();
                if message.sequence > 0 {
                    return message;
                }
            }
        };
        timeout(LONG, next).await.unwrap()
    }

    /// Expects a request for the inventory, and responds that the agent has nothing.
    async fn report_nothing(&mut self) {
        let v1::ServerMessage { term, sequence, body, .. } = self.command().await;
        assert!(matches!(body, Some(Down::InventoryRequest(_))), "{body:?}");
        let inventory =
            v1::Inventory { term, processed_sequence: sequence, last: true, ..Default::default() };
        self.send(Up::Inventory(inventory));
    }
}

async fn one_node() -> Cluster {
    Cluster::start_with(ClusterOptions { nodes: 1, agents: 0, ..ClusterOptions::default() }).await
}

async fn create(cluster: &Cluster, name: &str) -> String {
    let request = v1::CreateSandboxRequest { wait_for_capacity: true, ..shell(name, "true") };
    cluster.client().create(request).await.unwrap().sandbox.unwrap().sandbox_id
}

fn report(sandbox_id: &str, state: v1::SandboxState) -> v1::SandboxReport {
    v1::SandboxReport {
        sandbox_id: sandbox_id.into(),
        generation: 1,
        state: state.into(),
        ..Default::default()
    }
}

/// The hash of no sandboxes, which is BLAKE3's test vector for the empty input.
fn digest_of_none() -> Vec<u8> {
    let hex = "af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262";
    (0..32).map(|at| u8::from_str_radix(&hex[2 * at..2 * at + 2], 16).unwrap()).collect()
}

/// Runs a sandbox on a mock agent, and reconnects. Responds to the request for a summary with no steady sandbox, and with
/// reports of the running one in these states.
async fn summarize_after_a_reconnect(cluster: &Cluster, states: &[v1::SandboxState]) -> (Mock, String) {
    let hello = v1::Hello { summarizes: true, ..hello("mock") };
    let mut first = Mock::connect(&cluster.raw(0), hello.clone()).await;
    first.report_nothing().await;
    let id = create(cluster, "web").await;
    let v1::ServerMessage { term, sequence, .. } = first.command().await;
    let reports = vec![report(&id, v1::SandboxState::Running)];
    first.send(Up::Reports(v1::SandboxReports { term, processed_sequence: sequence, reports }));
    cluster.wait_phase(&id, v1::Phase::Running).await;

    let mut second = Mock::connect(&cluster.raw(0), v1::Hello { session: 2, ..hello }).await;
    let v1::ServerMessage { sequence, body, .. } = second.command().await;
    assert_eq!(body, Some(Down::SummaryRequest(v1::SummaryRequest::default())));
    second.send(Up::InventorySummary(v1::InventorySummary {
        term,
        processed_sequence: sequence,
        sandboxes: states.iter().map(|state| report(&id, *state)).collect(),
        steady_digest: digest_of_none(),
    }));
    (second, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_summary_that_lacks_a_sandbox_is_followed_by_an_inventory() {
    let cluster = one_node().await;
    let (mut agent, id) = summarize_after_a_reconnect(&cluster, &[]).await;
    agent.report_nothing().await;
    assert_eq!(cluster.wait_phase(&id, v1::Phase::Failed).await.reason, "no longer present on its agent");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_summary_reports_an_exit_without_an_inventory() {
    let cluster = one_node().await;
    let (_agent, id) = summarize_after_a_reconnect(&cluster, &[v1::SandboxState::Exited]).await;
    cluster.wait_phase(&id, v1::Phase::Failed).await;
}

/// Each mute agent keeps its turn for seconds, so their queue lasts.
#[tokio::test(flavor = "multi_thread")]
async fn an_agent_with_a_waiting_create_overtakes_the_queue_for_inventories() {
    const MUTE: usize = 320;
    let cluster = one_node().await;
    let node = cluster.raw(0);
    let hello_of_busy = hello("busy");
    let mut busy = Mock::connect(&node, hello_of_busy.clone()).await;
    busy.report_nothing().await;
    let asked = Arc::new(AtomicUsize::new(0));
    let mut mute = JoinSet::new();
    let hellos = (0..MUTE).map(|index| v1::Hello { pool: "mute".into(), ..hello(&format!("mute-{index}")) });
    for mut agent in join_all(hellos.map(|hello| Mock::connect(&node, hello))).await {
        let asked = Arc::clone(&asked);
        mute.spawn(async move {
            agent.command().await;
            asked.fetch_add(1, Ordering::SeqCst);
            std::future::pending::<()>().await;
        });
    }
    eventually("registrations do not wait for inventories", || async {
        let agents = cluster.client().list_agents(v1::ReadOptions::default()).await;
        let count = agents.map_err(|error| error.to_string())?.agents.len();
        if count == MUTE + 1 { Ok(()) } else { Err(format!("{count} are registered")) }
    })
    .await;
    let mut busy = Mock::connect(&node, v1::Hello { session: 2, ..hello_of_busy }).await;
    let id = create(&cluster, "web").await;
    busy.report_nothing().await;
    let command = busy.command().await.body;
    assert!(matches!(&command, Some(Down::Create(create)) if create.sandbox_id == id), "{command:?}");
    let asked = asked.load(Ordering::SeqCst);
    assert!(asked < MUTE, "all {asked} agents that connected earlier were asked first");
}

/// The agents have more sandboxes than one check marks as lost, and than one turn reports.
#[tokio::test(flavor = "multi_thread")]
async fn agents_that_return_send_summaries_and_each_sandbox_gets_its_events() {
    const AGENTS: usize = 3;
    const COUNT: usize = AGENTS * 270;
    let cluster = Cluster::start_with(ClusterOptions {
        nodes: 1,
        agents: AGENTS,
        slots: 270,
        agent_flags: vec!["--runtime".into(), "simulated".into()],
        server_flags: vec!["--lost-after".into(), "4s".into()],
        ..ClusterOptions::default()
    })
    .await;
    let creates = stream::iter(0..COUNT).map(async |index| create(&cluster, &format!("s{index}")).await);
    let ids: Vec<_> = creates.buffer_unordered(64).collect().await;
    let all_are = async |phase: v1::Phase| {
        eventually(phase.as_str_name(), || async {
            let request = v1::ListSandboxesRequest { phases: vec![phase.into()], ..Default::default() };
            let count =
                cluster.client().list_all(request).await.map_err(|error| error.to_string())?.sandboxes.len();
            if count == COUNT { Ok(()) } else { Err(format!("{count} of {COUNT}")) }
        })
        .await;
    };
    let calls = async || {
        let metrics = scrape(&cluster.nodes[0].http).await.unwrap();
        ["summary", "inventory", "create", "update"].map(|call| {
            metrics
                .get(&format!("sandkeeper_applier_calls_total{{call=\"{call}\"}}"))
                .map_or(0, |count| *count as usize)
        })
    };
    all_are(v1::Phase::Running).await;
    let before = calls().await;
    let revision = cluster.client().revision().await.unwrap();
    for (signal, phase) in [(Signal::SIGSTOP, v1::Phase::Lost), (Signal::SIGCONT, v1::Phase::Running)] {
        cluster.agents.iter().for_each(|agent| agent.process.as_ref().unwrap().signal(signal));
        all_are(phase).await;
    }
    let after = calls().await;
    assert!(after[0] >= before[0] + AGENTS, "each agent sends a summary: {before:?}, {after:?}");
    assert_eq!(after[1..], before[1..], "no other command is needed");

    let mut events: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for index in 0..AGENTS {
        let filter = v1::EventFilter { agent_id: format!("a{index}"), ..Default::default() };
        let request = v1::ListEventsRequest { filter: Some(filter), ..Default::default() };
        let listed = cluster.client().events(request).await.unwrap().events;
        for event in listed.iter().filter(|event| event.revision > revision) {
            events.entry(event.sandbox_id.clone()).or_default().push(event.r#type());
        }
    }
    for id in &ids {
        assert_eq!(events[id], [v1::EventType::SandboxLost, v1::EventType::SandboxRunning], "{id}");
    }
}
