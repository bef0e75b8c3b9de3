//! A fake agent that sends reports but starts nothing.

use std::collections::BTreeMap;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::agent_message::Body as Up;
use sandkeeper_proto::v1::agent_service_client::AgentServiceClient;
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::v1::server_message::Body as Down;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

/// A sandbox of this image stays in creation.
pub(super) const NEVER_STARTS: &str = "never-starts";
/// A sandbox of this image can't be started.
pub(super) const FAILS: &str = "fails";
/// The log of every sandbox.
pub(super) const LOG: &[u8] = b"hello\n";

/// A program that no sandbox has.
pub(super) const MISSING: &str = "missing";

/// The state of each of the agent's sandboxes.
type Table = BTreeMap<String, v1::SandboxReport>;

pub(super) fn hello(slots: u64) -> v1::Hello {
    v1::Hello {
        agent_id: "a1".into(),
        incarnation: Some(v1::Incarnation { ledger_id: uuid::Uuid::from_u128(7).to_string(), start: 1 }),
        capacity: Some(v1::Capacity { slots, cpu_millis: 1000, memory_bytes: 1 << 30, disk_bytes: 0 }),
        session: 1,
        host: "127.0.0.1".into(),
        ..Default::default()
    }
}

fn started(create: &v1::CreateCommand) -> v1::SandboxReport {
    let (state, reason) = match create.image.as_str() {
        NEVER_STARTS => (v1::SandboxState::Creating, ""),
        FAILS => (v1::SandboxState::Failed, "no such image"),
        _ => (v1::SandboxState::Running, ""),
    };
    v1::SandboxReport {
        sandbox_id: create.sandbox_id.clone(),
        generation: create.generation,
        state: state.into(),
        reason: reason.into(),
        ..Default::default()
    }
}

/// Executes commands until the session ends.
pub(super) async fn run(client: AgentServiceClient<Channel>, slots: u64) {
    run_observed(client, hello(slots), mpsc::channel(64), |_| {}).await;
}

/// Like [`run`]. The caller sees each message that the agent receives, and can send its own through the channel.
pub(super) async fn run_observed(
    mut client: AgentServiceClient<Channel>,
    hello: v1::Hello,
    (up, messages): (mpsc::Sender<v1::AgentMessage>, mpsc::Receiver<v1::AgentMessage>),
    observe: impl Fn(&v1::ServerMessage),
) {
    let send = async |body| up.send(v1::AgentMessage { body: Some(body) }).await.unwrap();
    send(Up::Hello(hello)).await;
    let mut down = client.connect(ReceiverStream::new(messages)).await.unwrap().into_inner();
    let mut table = Table::new();
    let mut processed = 0;
    while let Ok(Some(message)) = down.message().await {
        observe(&message);
        processed = processed.max(message.sequence);
        let reports = |reports| {
            Up::Reports(v1::SandboxReports { term: message.term, processed_sequence: processed, reports })
        };
        match message.body {
            Some(Down::Welcome(_)) => {
                send(Up::Heartbeat(v1::Heartbeat { number: 1, ..v1::Heartbeat::default() })).await;
            }
            Some(Down::Create(create)) => {
                let report = started(&create);
                if report.state() != v1::SandboxState::Failed {
                    table.insert(create.sandbox_id, report.clone());
                }
                send(reports(vec![report])).await;
            }
            Some(Down::Terminate(terminate)) => {
                table.remove(&terminate.sandbox_id);
                let absent = v1::SandboxReport {
                    sandbox_id: terminate.sandbox_id,
                    generation: terminate.generation,
                    state: v1::SandboxState::Absent.into(),
                    ..Default::default()
                };
                send(reports(vec![absent])).await;
            }
            Some(Down::InventoryRequest(_)) => {
                let inventory = v1::Inventory {
                    term: message.term,
                    processed_sequence: processed,
                    sandboxes: table.values().cloned().collect(),
                    last: true,
                    part: 0,
                };
                send(Up::Inventory(inventory)).await;
            }
            Some(Down::OpenTunnel(open)) => {
                tokio::spawn(tunnel(client.clone(), open));
            }
            Some(Down::Goodbye(_)) => return,
            _ => {}
        }
    }
}

/// Serves a log, or acts as a command that echoes its input and exits with 7.
async fn tunnel(mut client: AgentServiceClient<Channel>, open: v1::OpenTunnel) {
    let (up, queue) = mpsc::channel(1);
    let first = v1::TunnelUp { tunnel_id: open.tunnel_id, ..v1::TunnelUp::default() };
    up.send(first).await.unwrap();
    let mut down = client.tunnel(ReceiverStream::new(queue)).await.unwrap().into_inner();
    let send = async |output| {
        let output = Some(v1::ExecOutput { output: Some(output) });
        up.send(v1::TunnelUp { output, ..v1::TunnelUp::default() }).await.unwrap();
    };
    match open.kind.unwrap() {
        Kind::Resumable(_) | Kind::Activity(_) | Kind::PullImage(_) => {
            unreachable!("these tests make plain calls")
        }
        Kind::Logs(_) => send(Output::Stdout(LOG.into())).await,
        Kind::Exec(v1::ExecTask { task: Some(Task::Command(command)), .. })
            if command.command == [MISSING] =>
        {
            let kind = v1::TunnelFailureKind::ProgramNotFound.into();
            let failure =
                Some(v1::TunnelFailure { kind, reason: "no such program".into(), ..Default::default() });
            up.send(v1::TunnelUp { failure, ..v1::TunnelUp::default() }).await.unwrap();
        }
        Kind::Exec(_) => {
            send(Output::Started(v1::ExecStarted { stdin_window: 1_024, ..Default::default() })).await;
            while let Some(v1::TunnelDown { input: Some(input), .. }) = down.message().await.unwrap() {
                match input.input.unwrap() {
                    Input::Stdin(bytes) => send(Output::Stdout(bytes)).await,
                    Input::EndOfStdin(_) => break,
                    Input::Resize(_) | Input::Signal(_) | Input::CellStarted(_) | Input::CellEnded(_) => {}
                }
            }
            send(Output::Exited(v1::ExecExited { exit_code: 7, usage: None })).await;
        }
    }
    drop(up);
    while let Ok(Some(_)) = down.message().await {}
}
