//! Decides which process gets the session when two claim one agent id.
//!
//! The lock on a data directory ensures that a restarted agent's previous process is dead. If that process responds to a
//! ping that was sent after the new one's hello, the two therefore run from different copies of the directory.

use std::sync::Arc;
use std::time::Duration;

use sandkeeper_control_leader::sessions::{NotEntered, Session};
use sandkeeper_proto::v1;
use tokio::time::Instant;
use tracing::{error, warn};

use super::gate::AgentGate;
use super::goodbye::{duplicate, goodbye, goodbye_with_delay, superseded};

/// The longest time that a hello waits for the previous process to respond. Agents wait twice as long for a welcome.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// The reconnect delay of a process whose claim is not decided yet.
const UNDECIDED_MILLIS: u32 = 1_000;

impl AgentGate {
    /// Registers the session, or returns the goodbye that refuses it.
    pub(super) async fn admit(&self, session: &Arc<Session>) -> Result<(), v1::ServerMessage> {
        let alive = self.lost_after / 2;
        let deadline = Instant::now() + PING_TIMEOUT;
        loop {
            let holder = match self.sessions.enter(Arc::clone(session), alive) {
                Ok(()) => return Ok(()),
                Err(NotEntered::Older) => return Err(superseded("this agent already has a newer session")),
                Err(NotEntered::OtherLedger(holder)) => return Err(self.refuse_ledger(session, &holder)),
                Err(NotEntered::OtherProcess(holder)) => holder,
            };
            let until = deadline.min(holder.last_heard() + alive);
            if holder.ping(String::new(), until).await.is_some() {
                return Err(self.refuse_copy(session, &holder));
            }
            // The holder's session has ended or gone silent, unless the ping failed for another reason.
            if holder.is_alive(alive) {
                return Err(undecided(&holder));
            }
        }
    }

    /// Whether this node may reject `session` permanently. Only the leader may: nodes can differ in which process they saw
    /// first, and would then stop both. It never rejects the registered incarnation in favour of an unregistered one.
    fn may_reject(&self, session: &Session, holder: &Session) -> bool {
        let id = &session.spec.agent_id;
        let registered = self.replica.look(|view| view.state.agent(id).map(|agent| agent.spec.incarnation));
        let is_registered = |session: &Session| registered == Some(session.spec.incarnation);
        self.leads.borrow().is_some() && (is_registered(holder) || !is_registered(session))
    }

    fn refuse_ledger(&self, session: &Session, holder: &Session) -> v1::ServerMessage {
        if !self.may_reject(session, holder) {
            return undecided(holder);
        }
        let agent = &session.spec.agent_id;
        warn!(
            %agent, rejected = session.connection_id, running = holder.connection_id,
            "rejected an agent that has the same id as a running one"
        );
        let reason = format!(
            "agent {agent} is already running with a different ledger; give this agent another --agent-id, or stop the \
             other agent and wait until it is LOST"
        );
        goodbye(&reason, true)
    }

    fn refuse_copy(&self, session: &Session, holder: &Session) -> v1::ServerMessage {
        if !self.may_reject(session, holder) {
            return undecided(holder);
        }
        let agent = &session.spec.agent_id;
        error!(
            %agent, rejected = session.connection_id, running = holder.connection_id,
            "two agents run from copies of the same data directory; rejected the one that connected last"
        );
        duplicate(&format!(
            "agent {agent} is already running from a copy of the same data directory (host {}, connection {}); start \
             this agent with a new --agent-id and an empty --data-dir",
            holder.spec.host, holder.connection_id
        ))
    }
}

fn undecided(holder: &Session) -> v1::ServerMessage {
    let agent = &holder.spec.agent_id;
    let connected = &holder.connection_id;
    warn!(%agent, connected, "a second process claims to be this agent; it has to wait for the leader's decision");
    let reason = format!("another process is connected as this agent (connection {})", holder.connection_id);
    goodbye_with_delay(&reason, UNDECIDED_MILLIS, false)
}
