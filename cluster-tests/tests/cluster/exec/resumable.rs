//! The protocol of `RunTask`, as another gRPC client speaks it, and what callers see when a resume is impossible.

use std::time::Duration;

use cluster_tests::{Cluster, ClusterOptions, LONG, Raw, Security, by_id, eventually};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_client::{ExecEvent, ExecTask, v1};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status, Streaming};
use v1::exec_input::Input;
use v1::exec_output::Output;
use v1::run_task_request::Message;
use v1::task_service_client::TaskServiceClient;

use super::sandbox;

#[derive(Debug)]
struct Call {
    requests: mpsc::UnboundedSender<v1::RunTaskRequest>,
    responses: Streaming<v1::RunTaskResponse>,
    task: v1::TaskAttached,
}

fn script(text: &str) -> ExecTask {
    let command = ["sh", "-c", text].map(str::to_owned).to_vec();
    ExecTask::Command(v1::ExecCommand { command, stdin: true, ..Default::default() })
}

impl Call {
    async fn new(raw: &Raw, first: Message) -> Result<Self, Status> {
        let (requests, queue) = mpsc::unbounded_channel();
        // Only the owner that a control node names counts.
        requests
            .send(v1::RunTaskRequest { message: Some(first), owner: "default/token ann".into() })
            .unwrap();
        let mut responses = TaskServiceClient::new(raw.transport())
            .run_task(UnboundedReceiverStream::new(queue))
            .await?
            .into_inner();
        let task = responses.message().await?.unwrap().attached.unwrap();
        Ok(Self { requests, responses, task })
    }

    async fn open(raw: &Raw, id: &str, text: &str) -> Self {
        let start = v1::ExecStart { r#ref: Some(by_id(id)), task: Some(script(text).into()) };
        Self::new(raw, Message::Open(start)).await.unwrap()
    }

    fn resume(&self, attempt: u64, acknowledged: u64) -> v1::ResumeTask {
        let v1::TaskAttached { sandbox_id, task_id, .. } = self.task.clone();
        v1::ResumeTask { sandbox_id, task_id, attempt, acknowledged }
    }

    fn write(&self, sequence: u64, text: &'static str, acknowledged: u64) {
        let input = Some(v1::ExecInput { input: Some(Input::Stdin(text.into())) });
        self.requests
            .send(v1::CallerFrame { sequence, input, acknowledged, ..Default::default() }.into())
            .unwrap();
    }

    /// The next standard output, or the task's error.
    async fn read(&mut self) -> String {
        loop {
            let response = timeout(LONG, self.responses.message()).await.unwrap().unwrap().unwrap();
            match (response.error, response.output.and_then(|output| output.output)) {
                (Some(error), _) => return error.message,
                (_, Some(Output::Stdout(data))) => return String::from_utf8_lossy(&data).into_owned(),
                _ => {}
            }
        }
    }
}

async fn small(security: Security) -> (Cluster, String) {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, security, ..Default::default() }).await;
    let id = sandbox(&cluster, "web").await.sandbox_id;
    (cluster, id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resume_repeats_only_unacknowledged_output_and_a_wrong_one_disturbs_nothing() {
    let (cluster, id) = small(Security::Secured).await;
    let user = async |name, namespace| {
        cluster.raw(0).with_token(&cluster.create_token(name, v1::Role::User, namespace).await)
    };
    let (ann, bob, eve) =
        (user("ann", "default").await, user("bob", "default").await, user("eve", "other").await);
    let unstarted = Call::open(&ann, &id, "touch ran").await;
    let mut first = Call::open(&ann, &id, "cat").await;
    first.write(1, "a", 0);
    assert_eq!(first.read().await, "a");
    first.write(2, "b", 1);
    assert_eq!(first.read().await, "b");

    let with_id = |task_id: &str| v1::ResumeTask { task_id: task_id.into(), ..first.resume(1, 1) };
    let sandbox_id = sandbox(&cluster, "other").await.sandbox_id;
    for (caller, resume, code, text) in [
        (&ann, unstarted.resume(1, 0), Code::FailedPrecondition, "has not started"),
        (&ann, with_id(""), Code::InvalidArgument, "task_id"),
        (&ann, with_id("../1-2-3"), Code::NotFound, "no such task"),
        (&ann, with_id(&format!("{}0", first.task.task_id)), Code::NotFound, "no such task"),
        (&ann, v1::ResumeTask { sandbox_id, ..first.resume(1, 1) }, Code::NotFound, "no such task"),
        (&ann, first.resume(1, 0), Code::FailedPrecondition, "acknowledged must be from 1 to"),
        (&ann, first.resume(1, 99), Code::FailedPrecondition, "acknowledged must be from 1 to"),
        (&ann, first.resume(0, 1), Code::FailedPrecondition, "attempt must be above 0"),
        (&bob, first.resume(1, 1), Code::PermissionDenied, "another principal"),
        (&eve, first.resume(1, 1), Code::NotFound, "sandbox"),
    ] {
        let status = Call::new(caller, Message::Resume(resume)).await.unwrap_err();
        assert!(status.code() == code && status.message().contains(text), "{text}: {status}");
    }
    let _ = unstarted.requests.send(v1::CallerFrame::default().into());
    first.write(3, "c", 1);
    assert_eq!(first.read().await, "c");

    let mut second = Call::new(&ann, Message::Resume(first.resume(1, 1))).await.unwrap();
    let _ = first.requests.send(v1::CallerFrame::from(v1::TaskClose::Now).into());
    second.write(3, "c", 1);
    second.write(4, "d", 1);
    for expected in ["a", "b", "c", "d"] {
        assert_eq!(second.read().await, expected);
    }
    second.write(6, "f", 1);
    assert_eq!(second.read().await, "the next input must have sequence 5, not 6");
    let mut invalid = Call::open(&ann, &id, "touch ran").await;
    invalid.write(5, "", 0);
    assert!(invalid.read().await.contains("sequence 1"));
    assert!(!cluster.cli("exec web -- ls").await.contains("ran"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_waits_for_its_agent_and_a_lost_task_is_not_started_again() {
    let (mut cluster, id) = small(Security::Open).await;
    let client = cluster.client().with_deadline(LONG);
    let (_input, mut lost) =
        client.exec(by_id(&id), script("echo x | tee -a runs; cat")).await.unwrap().split();
    let (_plain_input, mut plain) =
        client.without_resume().exec(by_id(&id), script("cat")).await.unwrap().split();
    lost.next().await.unwrap();
    let agent = cluster.agents[0].process.as_ref().unwrap().pid().cast_signed();
    let mut all = procfs::process::all_processes().unwrap().filter_map(|process| process.ok()?.stat().ok());
    let shim = all.find(|process| process.ppid == agent && process.comm == "shim-tasks").unwrap();
    cluster.kill_agent(0);
    kill(Pid::from_raw(shim.pid), Signal::SIGKILL).unwrap();
    assert_eq!(plain.next().await.unwrap_err().reason(), Some("EXEC_BROKEN"));

    eventually("the sandbox is reported as unreachable", || async {
        let refused = client.with_deadline(Duration::from_secs(1)).exec(by_id(&id), script("true")).await;
        let text = refused.unwrap_err().to_string();
        if text.contains("is unreachable") { Ok(()) } else { Err(text) }
    })
    .await;
    // This caller makes one attempt.
    let mut files = cluster.raw(0).files();
    let file = Some(v1::FileRef { sandbox: Some(by_id(&id)), path: "runs".into(), ..Default::default() });
    let mut request = tonic::Request::new(v1::StatFileRequest { file, follow_links: false });
    request.set_timeout(LONG);
    let waiting = tokio::spawn(async move { files.stat_file(request).await });
    cluster.start_agent(0);
    waiting.await.unwrap().unwrap();

    let error = timeout(LONG, lost.next()).await.unwrap().unwrap_err();
    assert!(
        error.reason() == Some("EXEC_BROKEN") && error.to_string().contains("outcome is unknown"),
        "{error}"
    );
    let (_input, mut runs) = client.exec(by_id(&id), script("cat runs")).await.unwrap().split();
    assert_eq!(runs.next().await.unwrap(), ExecEvent::Stdout("x\n".into()));
}
