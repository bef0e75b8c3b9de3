//! The output of a sandbox, through a tunnel that its agent dials.

use std::time::Duration;

use futures::stream::BoxStream;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_statemachine::Phase;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::Api;
use super::convert::invalid;
use super::convert::target::{find, only_sandbox_ref};
use super::status::{Problem, rejected};
use super::tunnel::relay;

type Logs = BoxStream<'static, Result<v1::StreamLogsResponse, Status>>;

impl Api {
    /// Asks the agent of a sandbox for its output.
    pub(super) async fn logs(&self, wire: v1::StreamLogsRequest, deadline: Instant) -> Result<Logs, Status> {
        let wanted = only_sandbox_ref(wire.r#ref.as_ref()).map_err(|rejection| rejected(&rejection))?;
        let read = self.read(None, deadline).await?;
        let sandbox = find(&read.state, &wanted).map_err(|rejection| rejected(&rejection))?;
        if sandbox.status.phase == Phase::Stopped {
            let text = format!(
                "sandbox {} is STOPPED, and a stopped sandbox keeps no log; start it with `sandkeeper start`",
                sandbox.spec.name
            );
            let problem = Problem::new(Code::FailedPrecondition, "NOT_RUNNING", text);
            return Err(problem.with("phase", &Phase::Stopped.as_str()).status());
        }
        let Some(agent) = &sandbox.status.agent else {
            let text =
                format!("sandbox {} has not been assigned to an agent yet, so it has no output", sandbox.id);
            return Err(Problem::new(Code::FailedPrecondition, "NOT_ALLOCATED", text).status());
        };
        let since = wire.since.map(Duration::try_from).transpose();
        let since = since.map_err(|_| rejected(&invalid("since", "must not be negative")))?;
        let kind = Kind::Logs(v1::LogsRequest {
            follow: wire.follow,
            tail_lines: wire.tail_lines,
            since_millis: since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
            timestamps: wire.timestamps,
            ..v1::LogsRequest::default()
        });
        let id = sandbox.id.to_string();
        // The output stays where it was written: nobody else has it.
        let tunnel = self.tunnel(&read.state, agent, id, kind, deadline, "the sandbox's log").await?;
        let piece = |output| match output {
            Output::Stdout(data) => Some(v1::StreamLogsResponse { data: data.into(), ..Default::default() }),
            _ => None,
        };
        Ok(relay(tunnel, self.parts().stop.clone(), "LOGS_FAILED", v1::StreamLogsResponse::default, piece))
    }
}
