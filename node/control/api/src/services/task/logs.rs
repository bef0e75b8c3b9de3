//! `StreamLogs`: relays a sandbox's log from its agent.

use std::time::Duration;

use futures::stream::BoxStream;
use prost::Message;
use sandkeeper_control_leader::sessions::Relayed;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::open_tunnel::Kind;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::Phase;
use tonic::Status;

use super::tunnel::{Route, relay};
use crate::services::Api;
use crate::services::call::Call;
use crate::services::convert::invalid;
use crate::services::convert::sandbox::target::only_sandbox_ref;
use crate::services::status::{Problem, rejected};

type Logs = BoxStream<'static, Result<v1::StreamLogsResponse, Status>>;

/// The contents of a `position` token. Clients hold it across node upgrades, so the tags must not change.
#[derive(Clone, PartialEq, Message)]
struct Position {
    #[prost(string, tag = "1")]
    sandbox_id: String,
    #[prost(uint64, tag = "2")]
    generation: u64,
    /// The agent's own token.
    #[prost(bytes = "vec", tag = "3")]
    in_log: Vec<u8>,
}

impl Position {
    /// Returns `None` for an empty token.
    fn read(token: &[u8]) -> Result<Option<Self>, Status> {
        match Self::decode(token) {
            _ if token.is_empty() => Ok(None),
            Ok(position) if !position.sandbox_id.is_empty() && !position.in_log.is_empty() => {
                Ok(Some(position))
            }
            _ => Err(rejected(invalid("position", "is not a position returned by a log stream"))),
        }
    }
}

impl Api {
    /// Opens a sandbox's log, or resumes it at a position.
    pub(in crate::services) async fn logs(
        &self,
        wire: v1::StreamLogsRequest,
        call: &Call,
    ) -> Result<Logs, Status> {
        self.once_reachable(call, || Box::pin(self.open_logs(wire.clone(), call))).await
    }

    async fn open_logs(&self, mut wire: v1::StreamLogsRequest, call: &Call) -> Result<Logs, Status> {
        let from = Position::read(&wire.position)?;
        if let Some(from) = &from {
            // Another sandbox may have taken the name since the first request.
            wire.r#ref = Some(v1::SandboxRef { sandbox_id: from.sandbox_id.clone(), ..Default::default() });
        }
        let since = wire.since.map(Duration::try_from).transpose();
        let since = since.map_err(|_| rejected(invalid("since", "must not be negative")))?;
        let request = v1::LogsRequest {
            follow: wire.follow,
            tail_lines: wire.tail_lines,
            since_millis: since.map(|since| u64::try_from(since.as_millis()).unwrap_or(u64::MAX)),
            timestamps: wire.timestamps,
            positions: true,
            heartbeat_backoff: wire.heartbeat_backoff,
            position: from.as_ref().map_or_default(|from| from.in_log.clone()),
        };
        let wanted = only_sandbox_ref(wire.r#ref.as_ref()).map_err(rejected)?;
        let read = self.read(None, call.deadline).await?;
        let found = call.scope().find(&read.state, &wanted);
        if from.is_none()
            && found.as_ref().ok().is_none_or(|sandbox| sandbox.status.phase == Phase::Stopped)
            && let Some(kept) = Box::pin(self.kept_log(wire.clone(), request.clone(), call)).await?
        {
            return Ok(kept);
        }
        let sandbox = found.map_err(rejected)?;
        if let Some(principal) = call.actor.principal().filter(|_| self.parts().activity_needs_grants) {
            read.state.may_enter(principal, sandbox).map_err(rejected)?;
        }
        let generation = sandbox.status.generation;
        if from.as_ref().is_some_and(|from| from.generation != generation) {
            let text = format!(
                "sandbox {} has restarted, so the rest of its earlier log is gone; request the log again",
                sandbox.spec.name
            );
            return Err(Problem::new(Reason::LogReplaced, text).status());
        }
        if sandbox.status.phase == Phase::Stopped {
            let text = format!(
                "sandbox {} is STOPPED, and its log was empty, has expired, or is on an unreachable agent; start it with `sandkeeper start`",
                sandbox.spec.name
            );
            let problem = Problem::new(Reason::NotRunning, text);
            return Err(problem.with("phase", &Phase::Stopped.as_str()).status());
        }
        let Some(agent) = &sandbox.status.agent else {
            let text =
                format!("sandbox {} has not been assigned to an agent yet, so it has no output", sandbox.id);
            return Err(Problem::new(Reason::NotAllocated, text).status());
        };
        let sandbox_id = sandbox.id.to_string();
        let stop = self.parts().stop.clone();
        let route = self.route(
            &read.state,
            agent,
            (&sandbox.id, &sandbox.spec.name.namespace),
            Kind::Logs(request),
            call,
            "the sandbox's log",
        );
        let tunnel = match route.await? {
            Route::Direct(tunnel) => tunnel,
            Route::Detour(detour) => {
                // The other node trusts this one, so it gets the id of the sandbox that was checked here.
                wire.r#ref = Some(v1::SandboxRef { sandbox_id, ..Default::default() });
                return self.unless_stopped(detour.logs(wire, stop)).await?;
            }
        };
        let response = move |relayed| match relayed {
            Relayed::Log(v1::LogChunk { data, position, gap }) => {
                let position = Position { sandbox_id: sandbox_id.clone(), generation, in_log: position };
                Some(v1::StreamLogsResponse { data, position: position.encode_to_vec(), gap })
            }
            // An agent of release 0.1.0 sends no positions.
            Relayed::Output(Output::Stdout(data)) => {
                Some(v1::StreamLogsResponse { data: data.into(), ..Default::default() })
            }
            Relayed::Output(_) | Relayed::Frame(..) => None,
        };
        Ok(relay(tunnel, stop, Reason::LogsFailed, v1::StreamLogsResponse::default, response))
    }
}
