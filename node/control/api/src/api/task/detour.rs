//! Forwards a log stream or a command to another node, when this node cannot reach the agent.

use std::error::Error as _;
use std::time::Duration;

use futures::stream::{BoxStream, FuturesUnordered};
use futures::{StreamExt, stream};
use sandkeeper_control_leader::sessions::{Relayed, Tunnel};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_sandbox_request::Message;
use sandkeeper_proto::v1::fleet_service_client::FleetServiceClient;
use sandkeeper_proto::v1::sandbox_service_client::SandboxServiceClient;
use sandkeeper_statemachine::AgentId;
use sandkeeper_transport::shares::{Claim, Full, Permit};
use sandkeeper_transport::tls::Dialer;
use sandkeeper_transport::{Keepalive, endpoint};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::failure::failure_of;
use crate::access::FORWARDED_KEY;
use crate::api::Api;
use crate::api::call::FOR_OPERATOR;
use crate::api::status::{Problem, shutting_down, unavailable};

/// How long the other nodes may take to report whether they have a session with the agent.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// The same pings as on a client's stream: a brief network outage must not end a shell.
const KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(10), timeout: Duration::from_secs(20) };
/// The messages buffered in each direction.
const AHEAD: usize = 4;

/// A dedicated connection to a node that has a session with the agent.
pub(in crate::api) struct Detour {
    client: SandboxServiceClient<Channel>,
    deadline: Instant,
    for_operator: bool,
    permit: Permit,
}

pub(in crate::api) fn too_many_tunnels(full: &Full) -> Status {
    Problem::new(Code::ResourceExhausted, "TOO_MANY_TUNNELS", full.to_string()).status()
}

impl Api {
    /// Connects to the first other node that reports a session with `agent`.
    pub(in crate::api) async fn detour(
        &self,
        agent: &AgentId,
        claim: &Claim,
        deadline: Instant,
    ) -> Result<Option<Detour>, Status> {
        let permit =
            self.parts().sessions.tunnels.pool.take(claim).map_err(|full| too_many_tunnels(&full))?;
        let others = self.parts().raft.others().all();
        let dialer = self.parts().raft.security().dialer();
        let mut survey: FuturesUnordered<_> =
            others.iter().map(|(_, member)| if_connected(&dialer, &member.api_address, agent)).collect();
        let until = deadline.min(Instant::now() + SURVEY_TIMEOUT);
        while let Ok(Some(answer)) = timeout_at(until, survey.next()).await {
            if let Some(channel) = answer {
                let client = SandboxServiceClient::new(channel);
                return Ok(Some(Detour { client, deadline, for_operator: claim.is_operator(), permit }));
            }
        }
        Ok(None)
    }
}

/// A connection to the node at `address`, if that node has a session with `agent`.
async fn if_connected(dialer: &Dialer, address: &str, agent: &AgentId) -> Option<Channel> {
    let channel = dialer.connect_lazy(&endpoint(address, KEEPALIVE).ok()?, SURVEY_TIMEOUT);
    let read = Some(v1::ReadOptions { consistency: v1::Consistency::Local.into(), min_revision: 0 });
    let request = v1::GetAgentRequest { agent_id: agent.to_string(), read };
    let found = FleetServiceClient::new(channel.clone()).get_agent(request).await.ok()?.into_inner();
    found.agent?.connected.then_some(channel)
}

impl Detour {
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        let mark = if self.for_operator { FOR_OPERATOR } else { "1" };
        request.metadata_mut().insert(FORWARDED_KEY, MetadataValue::from_static(mark));
        request.set_timeout(self.deadline.saturating_duration_since(Instant::now()));
        request
    }

    /// Relays the other node's log stream until it ends or this node stops.
    pub(in crate::api) async fn logs(
        mut self,
        request: v1::StreamLogsRequest,
        stop: CancellationToken,
    ) -> Result<BoxStream<'static, Result<v1::StreamLogsResponse, Status>>, Status> {
        let failed = |status| passed_on(status, unavailable);
        let request = self.request(request);
        let responses = self.client.stream_logs(request).await.map_err(failed)?.into_inner();
        let relayed =
            stream::try_unfold((responses, stop, self), move |(mut responses, stop, detour)| async move {
                let next = stop.run_until_cancelled(responses.message()).await.ok_or_else(shutting_down)?;
                Ok(next.map_err(failed)?.map(|response| (response, (responses, stop, detour))))
            });
        Ok(relayed.boxed())
    }

    /// Starts a task through the other node, and presents the call as a tunnel. `broken` builds the error for a
    /// failure after which the task may have started.
    pub(in crate::api) async fn exec(
        mut self,
        start: v1::ExecStart,
        tasks: &TaskTracker,
        broken: fn(&str) -> Status,
    ) -> Result<Tunnel, Status> {
        let (down, inputs) = mpsc::channel(AHEAD);
        let messages =
            stream::iter([Message::Start(start)]).chain(ReceiverStream::new(inputs).map(Message::Input));
        let request = self.request(messages.map(|message| v1::ExecSandboxRequest { message: Some(message) }));
        let opened = self.client.exec_sandbox(request).await;
        let mut responses = opened.map_err(|status| passed_on(status, broken))?.into_inner();
        let (outputs, up) = mpsc::channel(AHEAD);
        let tunnel = Tunnel::new(up, down);
        tasks.spawn(tunnel.end.clone().run_until_cancelled_owned(async move {
            let _permit = self.permit;
            while let Some(response) = responses.next().await {
                let output = match response.map(|response| response.output.and_then(|output| output.output)) {
                    Ok(Some(output)) => Ok(Relayed::Output(output)),
                    Ok(None) => continue,
                    Err(status) => Err(failure_of(&passed_on(status, broken))),
                };
                if outputs.send(output).await.is_err() {
                    return;
                }
            }
        }));
        Ok(tunnel)
    }
}

/// Keeps a status that the other node sent, and converts a failure of the connection with `broken`.
fn passed_on(status: Status, broken: fn(&str) -> Status) -> Status {
    if status.source().is_none() {
        return status;
    }
    broken(&format!("lost the connection to the node that reaches the agent: {}", status.message()))
}
