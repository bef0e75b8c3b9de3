//! An agent speaks only for itself, and only over TLS once it has a certificate.

use cluster_tests::{
    Cluster, ClusterOptions, LONG, Raw, Security, by_id, by_name, eventually, refused, shell,
};
use sandkeeper_client::v1::SandboxState::{Absent, Creating, Exited, Failed, Running};
use sandkeeper_client::v1::agent_message::Body as Up;
use sandkeeper_client::v1::server_message::Body as Down;
use sandkeeper_client::{Code, v1};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status, Streaming};

/// The test's end of an agent session.
pub(super) struct Session {
    up: mpsc::Sender<v1::AgentMessage>,
    down: Streaming<v1::ServerMessage>,
}

impl Session {
    /// Opens a session as agent `id`, which is alone in the pool of that name.
    async fn open(node: &Raw, id: &str) -> Result<Response<Self>, Status> {
        Self::open_with(node, id, None).await
    }

    pub(super) async fn open_with(
        node: &Raw,
        id: &str,
        capabilities: Option<v1::Capabilities>,
    ) -> Result<Response<Self>, Status> {
        let hello = v1::Hello {
            agent_id: id.to_owned(),
            incarnation: Some(v1::Incarnation { ledger_id: uuid::Uuid::new_v4().to_string(), start: 1 }),
            capacity: Some(v1::Capacity {
                slots: 4,
                cpu_millis: 4_000,
                memory_bytes: 4 << 30,
                disk_bytes: if capabilities.is_some() { 1 << 30 } else { 0 },
            }),
            pool: id.to_owned(),
            runtime: "simulated".to_owned(),
            host: "127.0.0.1".to_owned(),
            session: 1,
            capabilities,
            ..v1::Hello::default()
        };
        let (up, queue) = mpsc::channel(16);
        up.try_send(v1::AgentMessage { body: Some(Up::Hello(hello)) }).unwrap();
        Ok(node.agents().connect(ReceiverStream::new(queue)).await?.map(|down| Self { up, down }))
    }

    /// Opens a session and registers the agent with an empty inventory. Returns the term too.
    async fn register(node: &Raw, id: &str) -> (Self, u64) {
        Self::open(node, id).await.unwrap().into_inner().registered().await
    }

    pub(super) async fn registered(mut self) -> (Self, u64) {
        self.send(Up::Heartbeat(v1::Heartbeat { number: 1, ..Default::default() })).await;
        let asked = self.until(|body| matches!(body, Down::InventoryRequest(_))).await;
        let (term, processed_sequence) = (asked.term, asked.sequence);
        self.send(Up::Inventory(v1::Inventory {
            term,
            processed_sequence,
            last: true,
            ..Default::default()
        }))
        .await;
        (self, term)
    }

    pub(super) async fn send(&self, body: Up) {
        self.up.send(v1::AgentMessage { body: Some(body) }).await.unwrap();
    }

    pub(super) async fn until(&mut self, wanted: impl Fn(&Down) -> bool) -> v1::ServerMessage {
        loop {
            let message =
                timeout(LONG, self.down.message()).await.unwrap().unwrap().expect("the session is open");
            if message.body.as_ref().is_some_and(&wanted) {
                return message;
            }
        }
    }

    /// Returns when the node has handled all earlier messages.
    async fn sync(&mut self, number: u64) {
        self.send(Up::Heartbeat(v1::Heartbeat { number, ..Default::default() })).await;
        self.until(|body| matches!(body, Down::HeartbeatAck(ack) if ack.number == number)).await;
    }
}

impl std::fmt::Debug for Session {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a session")
    }
}

fn reports(term: u64, id: &str, state: v1::SandboxState, reason: &str) -> Up {
    let (sandbox_id, reason) = (id.to_owned(), reason.to_owned());
    let report =
        v1::SandboxReport { sandbox_id, generation: 1, state: state.into(), reason, ..Default::default() };
    Up::Reports(v1::SandboxReports { term, reports: vec![report], ..Default::default() })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_cannot_act_for_another() {
    // The sessions below send few heartbeats.
    let server_flags = vec!["--lost-after=10m".to_owned()];
    let options = ClusterOptions {
        nodes: 1,
        agents: 0,
        server_flags,
        security: Security::Secured,
        ..Default::default()
    };
    let cluster = Cluster::start_with(options).await;
    let [as_a, as_b] =
        ["agent/a", "agent/b"].map(|path| Raw::dialed(&cluster.nodes[0].api, &cluster.dialer_of(path)));
    let (mut a, term) = Session::register(&as_a, "a").await;
    let (mut b, _) = Session::register(&as_b, "b").await;
    let client = cluster.client();
    let create = v1::CreateSandboxRequest { pool_ref: "b".to_owned(), ..shell("web", "true") };
    let id = client.create(create).await.unwrap().sandbox.unwrap().sandbox_id;
    b.until(|body| matches!(body, Down::Create(_))).await;
    b.send(reports(term, &id, Creating, "pulling the image")).await;
    b.sync(2).await;
    let before = cluster.wait_identical().await;

    for claimed in ["b", "new"] {
        refused(claimed, Session::open(&as_a, claimed).await)
            .is(Code::PermissionDenied, "PERMISSION_DENIED")
            .says("agent/a");
    }
    for state in [Running, Exited, Failed, Absent, Creating] {
        a.send(reports(term, &id, state, "forged")).await;
    }
    let terminate = a.until(|body| matches!(body, Down::Terminate(_))).await;
    let kind = v1::RefusalKind::Admission.into();
    let (sandbox_id, sequence) = (id.clone(), terminate.sequence);
    a.send(Up::Refusal(v1::Refusal {
        term,
        sandbox_id,
        generation: 1,
        kind,
        sequence,
        ..Default::default()
    }))
    .await;
    a.sync(2).await;
    // The decider handles this after everything that the reports have caused.
    let summary = client.explain(by_id(&id)).await.unwrap().summary;
    assert!(summary.contains("pulling the image") && !summary.contains("forged"), "{summary}");
    let after = cluster.wait_identical().await;
    assert_eq!(
        (after.revision, after.state_digest, after.history_digest),
        (before.revision, before.state_digest, before.history_digest)
    );

    // The same report counts if the sandbox's agent sends it, and so does a tunnel.
    b.send(reports(term, &id, Running, "")).await;
    cluster.wait_phase(&id, v1::Phase::Running).await;
    let logs = client.logs(v1::StreamLogsRequest { r#ref: Some(by_name("web")), ..Default::default() });
    let reading = async { logs.await.unwrap().next().await };
    let dialing = async {
        let asked = b.until(|body| matches!(body, Down::OpenTunnel(_))).await;
        let Some(Down::OpenTunnel(v1::OpenTunnel { tunnel_id, .. })) = asked.body else { unreachable!() };
        let first = v1::TunnelUp { tunnel_id, ..Default::default() };
        let messages = || tokio_stream::once(first.clone()).chain(tokio_stream::pending());
        assert_eq!(refused("a's tunnel", as_a.agents().tunnel(messages()).await).code, Code::NotFound);
        as_b.agents().tunnel(messages()).await.expect("the tunnel still waits for b");
    };
    tokio::select! {
        biased;
        () = dialing => {}
        () = async { drop(reading.await); std::future::pending().await } => {}
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_and_nodes_that_disagree_about_tls_say_so() {
    let agent_flags = vec!["--runtime=simulated".to_owned()];
    let options = ClusterOptions { nodes: 1, agents: 1, agent_flags, ..Default::default() };
    for (security, tls, message) in [
        (Security::Tls, true, "TLS"),
        (Security::Secured, false, "restart it with --join-token or --tls-dir"),
    ] {
        let mut cluster = Cluster::prepare(ClusterOptions { security, ..options.clone() }).await;
        cluster.start_node(0);
        cluster.wait_ready().await;
        cluster.agents[0].tls = tls;
        cluster.start_agent(0);
        eventually("the agent logs the failure", || async {
            let log = cluster.agent_log(0);
            if log.contains(message) { Ok(()) } else { Err(log) }
        })
        .await;
        assert_eq!(cluster.client().status().await.unwrap().agents_connected, 0);
        cluster.stop_agent(0);
    }
}
