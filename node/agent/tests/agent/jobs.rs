//! Jobs, as the leader sees them. The cluster tests cover the verdicts.

use std::path::Path;
use std::time::Duration;

use sandkeeper_agent::AgentConfig;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::v1::{self, JobStatus, SandboxState};
use test_wait::eventually;

use crate::support::{Agent, Node, Session, Tunnel, process};

/// An agent and its leader.
struct Pair {
    node: Node,
    agent: Agent,
    leader: Session,
}

impl Pair {
    async fn start(dir: &Path, term: u64) -> Self {
        let mut node = Node::start("a").await;
        let agent =
            Agent::start(AgentConfig { agent_id: "jobs".to_owned(), ..process(dir, &[node.address]) });
        let mut leader = node.welcome().await;
        leader.lead(term);
        Self { node, agent, leader }
    }

    async fn create(&mut self) -> String {
        let id = uuid::Uuid::new_v4().to_string();
        self.leader.create(&id, &[":pause"]).await;
        self.leader.report(&id, SandboxState::Running).await;
        id
    }

    async fn send(&mut self, id: &str, script: &str, time_limit: Duration) -> Tunnel {
        let job = v1::JobTask {
            command: ["sh", "-c", script].map(str::to_owned).to_vec(),
            time_limit: time_limit.try_into().ok(),
            output_limit: 100,
            ..v1::JobTask::default()
        };
        let tunnel_id = uuid::Uuid::new_v4().to_string();
        let task = v1::ExecTask::from(v1::exec_task::Task::Job(job));
        self.leader.open_tunnel(&tunnel_id, id, Kind::Exec(task)).await;
        let mut tunnel = self.node.tunnel(&tunnel_id).await;
        assert!(matches!(tunnel.output().await, Some(Output::Started(_))));
        tunnel
    }

    async fn terminate(&mut self, id: &str) {
        self.leader.terminate(id).await;
        self.leader.report(id, SandboxState::Absent).await;
    }
}

async fn result(mut tunnel: Tunnel) -> v1::JobResult {
    let Some(Output::Result(result)) = tunnel.output().await else { panic!("no result") };
    assert_eq!(tunnel.output().await, Some(Output::Exited(v1::ExecExited::default())));
    result.job.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_runs_once_whatever_happens_to_its_tunnels_and_its_agent() {
    let (dir, long) = (tempfile::tempdir().unwrap(), Duration::from_secs(600));
    let mut pair = Pair::start(dir.path(), 1).await;
    let (finished, interrupted) = (pair.create().await, pair.create().await);
    let file = |id: &str, name: &str| dir.path().join("work").join(id).join(name);
    let runs = |id: &str| std::fs::read_to_string(file(id, "runs")).unwrap_or_default();
    let script = "echo run >> runs; until test -e go; do sleep 0.02; done; echo done; exit 3";

    drop(pair.send(&finished, script, long).await);
    let (second, third) =
        (pair.send(&finished, script, long).await, pair.send(&finished, script, long).await);
    std::fs::write(file(&finished, "go"), "").unwrap();
    let first = result(second).await;
    assert_eq!((first.status(), first.exit_code), (JobStatus::Exited, Some(3)), "{first:?}");
    assert_eq!(first.stdout, "done\n");
    assert_eq!(result(third).await, first);

    drop(pair.send(&interrupted, script, long).await);
    eventually("the second job runs", async || !runs(&interrupted).is_empty()).await;
    pair.agent.stop().await;
    let mut pair = Pair::start(dir.path(), 2).await;
    assert_eq!(result(pair.send(&finished, script, long).await).await, first);
    let waiting = pair.send(&interrupted, script, long).await;
    std::fs::write(file(&interrupted, "go"), "").unwrap();
    let continued = result(waiting).await;
    assert_eq!((continued.exit_code, &continued.stdout), (Some(3), &first.stdout), "{continued:?}");
    for id in [&finished, &interrupted] {
        assert_eq!(runs(id), "run\n");
        pair.terminate(id).await;
    }
    pair.agent.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_time_limit_holds_without_the_supervisor() {
    let dir = tempfile::tempdir().unwrap();
    let mut pair = Pair::start(dir.path(), 1).await;
    let id = pair.create().await;
    // The server would continue a stopped monitor, so it is stopped first.
    let script =
        "read _ _ _ server _ < /proc/$PPID/stat; kill -STOP $server; sleep 0.1; kill -STOP $PPID; sleep 600";
    let job = result(pair.send(&id, script, Duration::from_secs(1)).await).await;
    assert_eq!(job.status(), JobStatus::TimeLimit, "{job:?}");
    // On a loaded machine, the supervisor may have killed the script before the script could stop it.
    if job.exit_code.is_none() {
        pair.leader.report(&id, SandboxState::Exited).await;
    }
    pair.terminate(&id).await;
    pair.agent.stop().await;
}
