//! Connects a caller to a sandbox through a tunnel that the sandbox's agent dials.

use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use sandkeeper_async::Backoff;
use sandkeeper_control_leader::sessions::{FromAgent, NotOpened, Relayed, Tunnel};
use sandkeeper_proto::Reason;
use sandkeeper_proto::v1::open_tunnel;
use sandkeeper_statemachine::{AgentId, AgentStatus, Label, SandboxId, State};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::detour::{Detour, too_many_tunnels};
use super::failure::failed;
use crate::services::Api;
use crate::services::call::{Call, DEFAULT_DEADLINE, RESPONSE_MARGIN};
use crate::services::status::{Problem, shutting_down, unavailable};

/// The pauses between attempts to reach an agent that is away.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const LONGEST_PAUSE: Duration = Duration::from_secs(1);
/// How long the agent may take to dial before other nodes are tried. The session may be dead without being closed.
const FIRST_DIAL: Duration = Duration::from_secs(2);

/// How a call reaches an agent.
pub(in crate::services) enum Route {
    /// Through this node's session.
    Direct(Tunnel),
    /// Through another node.
    Detour(Box<Detour>),
}

impl Api {
    /// Repeats `attempt` until the call's deadline, for as long as it fails because the agent is away.
    pub(super) async fn once_reachable<'a, T>(
        &self,
        call: &Call,
        attempt: impl Fn() -> BoxFuture<'a, Result<T, Status>>,
    ) -> Result<T, Status> {
        let is_away = |status: &Status| {
            matches!(
                sandkeeper_proto::status::reason_of(status),
                Reason::AgentNotConnected | Reason::AgentLost
            )
        };
        let mut backoff = Backoff::new(FIRST_PAUSE, LONGEST_PAUSE);
        loop {
            let status = match attempt().await {
                Err(status) if !call.forwarded && is_away(&status) => status,
                result => return result,
            };
            let left = || call.deadline.saturating_duration_since(Instant::now() + RESPONSE_MARGIN);
            self.unless_stopped(sleep(backoff.advance().min(left()))).await?;
            if left().is_zero() {
                return Err(status);
            }
        }
    }

    /// Asks an agent for a tunnel, or finds a node that can. `subject` is what an error calls unreachable.
    pub(in crate::services) async fn route(
        &self,
        state: &State,
        agent: &AgentId,
        (id, namespace): (&SandboxId, &Label),
        kind: open_tunnel::Kind,
        call: &Call,
        subject: &str,
    ) -> Result<Route, Status> {
        // The tunnel may stay open for hours, but the agent must dial sooner.
        let deadline = call.deadline.min(Instant::now() + DEFAULT_DEADLINE);
        let claim = call.share_in(namespace);
        let open = |deadline| {
            let sessions = &self.parts().sessions;
            self.unless_stopped(Box::pin(sessions.open_tunnel(
                agent,
                id.to_string(),
                kind.clone(),
                &claim,
                deadline,
            )))
        };
        let first = if call.forwarded { deadline } else { deadline.min(Instant::now() + FIRST_DIAL) };
        let mut opened = open(first).await?;
        if !call.forwarded && matches!(opened, Err(NotOpened::Agent(_))) {
            if let Some(detour) = self.unless_stopped(self.detour(agent, &claim, deadline)).await?? {
                return Ok(Route::Detour(Box::new(detour)));
            }
            if Instant::now() < deadline {
                opened = open(deadline).await?;
            }
        }
        opened.map(Route::Direct).map_err(|why| match why {
            NotOpened::TooMany(full) => too_many_tunnels(&full),
            NotOpened::Agent(why) => self.not_reached(state, agent, &why, subject),
        })
    }

    /// The status for an agent that was not reached, either because it is gone or because of a transient failure.
    fn not_reached(&self, state: &State, agent: &AgentId, why: &str, subject: &str) -> Status {
        if self.parts().sessions.get(agent).is_some() {
            return unavailable(why);
        }
        let (reason, what) = match state.agent(agent).map(|agent| agent.status) {
            None => (Reason::AgentRemoved, "was removed"),
            Some(AgentStatus::Lost) => (Reason::AgentLost, "is lost"),
            Some(AgentStatus::Ready) => (Reason::AgentNotConnected, "is not connected"),
        };
        let text = format!("agent {agent} {what}, so {subject} is unreachable");
        Problem::new(reason, text).with("agent_id", agent).status()
    }
}

/// The keepalive interval. Proxies close idle streams, some after a minute, which would stop a quiet command.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);

/// Converts a tunnel's output to responses until it ends, the caller disconnects, or the node stops. `keepalive` builds
/// the keepalive message. `convert` returns `None` for output that the caller does not get.
pub(in crate::services) fn relay<T: Send + 'static>(
    tunnel: Tunnel,
    stop: CancellationToken,
    broken: Reason,
    keepalive: impl Fn() -> T + Clone + Send + 'static,
    convert: impl Fn(Relayed) -> Option<T> + Clone + Send + 'static,
) -> BoxStream<'static, Result<T, Status>> {
    let next = move |state: Option<(Tunnel, CancellationToken)>| {
        let keepalive = keepalive.clone();
        let convert = convert.clone();
        async move {
            let (mut tunnel, stop) = state?;
            loop {
                let received: Option<FromAgent> = tokio::select! {
                    // The order matters: a shutdown also ends the tunnel, which must not look like a clean end.
                    biased;
                    () = stop.cancelled() => return Some((Err(shutting_down()), None)),
                    () = tunnel.end.cancelled() => {
                        let text = "cannot read the request stream";
                        return Some((Err(Problem::new(broken, text).status()), None));
                    }
                    received = tunnel.up.recv() => received,
                    () = sleep(KEEPALIVE_INTERVAL) => return Some((Ok(keepalive()), Some((tunnel, stop)))),
                };
                match received? {
                    Ok(output) => {
                        if let Some(response) = convert(output) {
                            return Some((Ok(response), Some((tunnel, stop))));
                        }
                    }
                    Err(failure) => return Some((Err(failed(failure, broken)), None)),
                }
            }
        }
    };
    stream::unfold(Some((tunnel, stop)), next).boxed()
}

#[cfg(test)]
pub(in crate::services) mod tests {
    use sandkeeper_proto::v1;
    use sandkeeper_proto::v1::exec_output::Output;
    use tokio::sync::mpsc;
    use tonic::Code;

    use super::*;

    /// A tunnel, and its agent's ends.
    pub(in crate::services) fn tunnel() -> (Tunnel, mpsc::Sender<FromAgent>, mpsc::Receiver<v1::TunnelDown>) {
        let (sender, up) = mpsc::channel(4);
        let (down, receiver) = mpsc::channel(4);
        (Tunnel::new(up, down), sender, receiver)
    }

    fn bytes(output: Relayed) -> Option<Vec<u8>> {
        if let Relayed::Output(Output::Stdout(data)) = output { Some(data.into()) } else { None }
    }

    #[tokio::test]
    async fn output_is_relayed_and_a_failure_ends_the_stream() {
        let (tunnel, sender, down) = tunnel();
        let mut responses = relay(tunnel, CancellationToken::new(), Reason::LogsFailed, Vec::new, bytes);
        sender.send(Ok(Relayed::Output(Output::StdinTaken(3)))).await.unwrap();
        sender.send(Ok(Relayed::Output(Output::Stdout("hello".into())))).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap(), b"hello");
        let failure = v1::TunnelFailure { reason: "the file is gone".into(), ..Default::default() };
        sender.send(Err(failure)).await.unwrap();
        let error = responses.next().await.unwrap().unwrap_err();
        assert_eq!((error.code(), error.message()), (Code::Aborted, "the file is gone"));
        assert!(responses.next().await.is_none());
        assert!(sender.is_closed() && down.is_closed(), "the tunnel ends with the stream");
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_stream_sends_keepalives() {
        let (tunnel, sender, _down) = tunnel();
        let mut responses = relay(tunnel, CancellationToken::new(), Reason::LogsFailed, Vec::new, bytes);
        for _ in 0..3 {
            assert_eq!(responses.next().await.unwrap().unwrap(), b"");
        }
        sender.send(Ok(Relayed::Output(Output::Stdout("at last".into())))).await.unwrap();
        assert_eq!(responses.next().await.unwrap().unwrap(), b"at last");
    }

    #[tokio::test]
    async fn a_stopping_node_reports_it() {
        let (tunnel, _sender, _down) = tunnel();
        let stop = CancellationToken::new();
        let mut responses = relay(tunnel, stop.clone(), Reason::LogsFailed, Vec::new, bytes);
        stop.cancel();
        assert_eq!(responses.next().await.unwrap().unwrap_err().code(), Code::Unavailable);
    }
}
