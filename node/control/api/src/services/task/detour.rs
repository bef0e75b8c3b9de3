//! Forwards a log stream or a command to another node, when this node cannot reach the agent.

use std::collections::HashMap;
use std::error::Error as _;
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::ready;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use sandkeeper_control_leader::sessions::{Relayed, Tunnel};
use sandkeeper_proto::v1::activity_service_client::ActivityServiceClient;
use sandkeeper_proto::v1::exec_sandbox_request::Message;
use sandkeeper_proto::v1::fleet_service_client::FleetServiceClient;
use sandkeeper_proto::v1::sandbox_service_client::SandboxServiceClient;
use sandkeeper_proto::v1::task_service_client::TaskServiceClient;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::AgentId;
use sandkeeper_transport::bulk::MAX_FRAME_BYTES;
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
use tonic::{Request, Status};

use super::failure::failure_of;
use crate::access::FORWARDED_KEY;
use crate::services::Api;
use crate::services::call::FOR_OPERATOR;
use crate::services::status::{Problem, shutting_down, unavailable};

/// How long the other nodes may take to report whether they have a session with the agent.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);
/// Pings are as tolerant as on a client's stream, because a brief network outage must not end a shell.
const KEEPALIVE: Keepalive =
    Keepalive { interval: Duration::from_secs(10), timeout: Duration::from_secs(20) };
/// The messages buffered in each direction.
const BUFFERED_MESSAGES: usize = 4;

/// How long a survey that found no session counts, and how long it is remembered.
const SURVEY_PAUSE: Duration = Duration::from_millis(500);
const SURVEY_MEMORY: Duration = Duration::from_mins(1);

/// When each agent that no node reaches was last looked for. All of its tasks wait for it, and a survey costs handshakes.
#[derive(Default)]
pub(in crate::services) struct AbsentAgents(Mutex<HashMap<AgentId, Instant>>);

impl AbsentAgents {
    /// Returns whether the caller is to survey the nodes now. If so, it holds back other callers for a pause.
    fn take_turn(&self, agent: &AgentId) -> bool {
        match self.0.lock().get_mut(agent) {
            Some(surveyed) if surveyed.elapsed() < SURVEY_PAUSE => return false,
            Some(surveyed) => *surveyed = Instant::now(),
            None => {}
        }
        true
    }

    fn record(&self, agent: &AgentId, is_absent: bool) {
        let mut absent = self.0.lock();
        absent.retain(|other, surveyed| other != agent && surveyed.elapsed() < SURVEY_MEMORY);
        if is_absent {
            absent.insert(agent.clone(), Instant::now());
        }
    }
}

/// A dedicated connection to a node that has a session with the agent.
pub(in crate::services) struct Detour {
    channel: Channel,
    deadline: Instant,
    for_operator: bool,
    permit: Permit,
}

pub(in crate::services) fn too_many_tunnels(full: &Full) -> Status {
    Problem::new(Reason::TooManyTunnels, full.to_string()).status()
}

impl Api {
    /// Connects to the first other node that reports a session with `agent`.
    pub(in crate::services) async fn detour(
        &self,
        agent: &AgentId,
        claim: &Claim,
        deadline: Instant,
    ) -> Result<Option<Detour>, Status> {
        let may_survey = self.inner.absent_agents.take_turn(agent);
        if !may_survey {
            return Ok(None);
        }
        let permit =
            self.parts().sessions.tunnels.pool.take(claim).map_err(|full| too_many_tunnels(&full))?;
        let others = self.parts().raft.others().all();
        let dialer = self.parts().raft.security().dialer();
        let mut survey: FuturesUnordered<_> =
            others.iter().map(|(_, member)| if_connected(&dialer, &member.api_address, agent)).collect();
        let until = deadline.min(Instant::now() + SURVEY_TIMEOUT);
        while let Ok(Some(response)) = timeout_at(until, survey.next()).await {
            if let Some(channel) = response {
                self.inner.absent_agents.record(agent, false);
                return Ok(Some(Detour { channel, deadline, for_operator: claim.is_operator(), permit }));
            }
        }
        self.inner.absent_agents.record(agent, true);
        Ok(None)
    }
}

/// A connection to the node at `address`, if that node has a session with `agent`.
async fn if_connected(dialer: &Dialer, address: &str, agent: &AgentId) -> Option<Channel> {
    let endpoint = endpoint(address, KEEPALIVE).ok()?.max_frame_size(MAX_FRAME_BYTES);
    let channel = dialer.connect_lazy(&endpoint, SURVEY_TIMEOUT);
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
    pub(in crate::services) async fn logs(
        self,
        request: v1::StreamLogsRequest,
        stop: CancellationToken,
    ) -> Result<BoxStream<'static, Result<v1::StreamLogsResponse, Status>>, Status> {
        let failed = |status| passed_on(status, unavailable);
        let request = self.request(request);
        let responses = SandboxServiceClient::new(self.channel.clone())
            .stream_logs(request)
            .await
            .map_err(failed)?
            .into_inner();
        let relayed =
            stream::try_unfold((responses, stop, self), move |(mut responses, stop, detour)| async move {
                let next = stop.run_until_cancelled(responses.message()).await.ok_or_else(shutting_down)?;
                Ok(next.map_err(failed)?.map(|response| (response, (responses, stop, detour))))
            });
        Ok(relayed.boxed())
    }

    pub(in crate::services) async fn activity(
        self,
        request: v1::GetActivityRequest,
    ) -> Result<v1::GetActivityResponse, Status> {
        let response =
            ActivityServiceClient::new(self.channel.clone()).get_activity(self.request(request)).await;
        Ok(response.map_err(|status| passed_on(status, unavailable))?.into_inner())
    }

    pub(in crate::services) async fn delete_activity(
        self,
        request: v1::DeleteActivityRequest,
    ) -> Result<(), Status> {
        let response =
            ActivityServiceClient::new(self.channel.clone()).delete_activity(self.request(request)).await;
        response.map(drop).map_err(|status| passed_on(status, unavailable))
    }

    /// Starts a task through the other node, and presents the call as a tunnel. `broken` builds the error for a
    /// failure after which the task may have started.
    pub(in crate::services) async fn exec(
        self,
        start: v1::ExecStart,
        tasks: &TaskTracker,
        broken: fn(&str) -> Status,
    ) -> Result<Tunnel, Status> {
        let (down, inputs) = mpsc::channel(BUFFERED_MESSAGES);
        let messages = stream::iter([Message::Start(start)]).chain(
            ReceiverStream::new(inputs)
                .map(|down: v1::TunnelDown| Message::Input(down.input.unwrap_or_default())),
        );
        let request = self.request(messages.map(|message| v1::ExecSandboxRequest { message: Some(message) }));
        let opened = SandboxServiceClient::new(self.channel.clone()).exec_sandbox(request).await;
        let responses = opened.map_err(|status| passed_on(status, broken))?.into_inner();
        let outputs = responses.try_filter_map(|response| {
            ready(Ok(response.output.and_then(|output| output.output).map(Relayed::Output)))
        });
        Ok(self.into_tunnel(outputs.boxed(), down, tasks))
    }

    /// Like [`Self::exec`], for the first request of a resumable task.
    pub(in crate::services) async fn run_task(
        self,
        first: v1::RunTaskRequest,
        tasks: &TaskTracker,
    ) -> Result<Tunnel, Status> {
        let (down, frames) = mpsc::channel(BUFFERED_MESSAGES);
        let frames =
            ReceiverStream::new(frames).map(|down: v1::TunnelDown| down.frame.unwrap_or_default().into());
        let request = self.request(stream::iter([first]).chain(frames));
        let opened = TaskServiceClient::new(self.channel.clone()).run_task(request).await;
        let responses = opened.map_err(|status| passed_on(status, unavailable))?.into_inner();
        Ok(self.into_tunnel(
            responses.map_ok(|frame| Relayed::Frame(Box::new(frame), None)).boxed(),
            down,
            tasks,
        ))
    }

    fn into_tunnel(
        self,
        mut responses: BoxStream<'static, Result<Relayed, Status>>,
        down: mpsc::Sender<v1::TunnelDown>,
        tasks: &TaskTracker,
    ) -> Tunnel {
        let (outputs, up) = mpsc::channel(BUFFERED_MESSAGES);
        let tunnel = Tunnel::new(up, down);
        tasks.spawn(tunnel.end.clone().run_until_cancelled_owned(async move {
            let _permit = self.permit;
            while let Some(response) = responses.next().await {
                if outputs
                    .send(response.map_err(|status| failure_of(&passed_on(status, unavailable))))
                    .await
                    .is_err()
                {
                    return;
                }
            }
        }));
        tunnel
    }
}

/// Keeps a status that the other node sent, and converts a failure of the connection with `broken`.
fn passed_on(status: Status, broken: fn(&str) -> Status) -> Status {
    if status.source().is_none() {
        return status;
    }
    broken(&format!("lost the connection to the node that reaches the agent: {}", status.message()))
}
