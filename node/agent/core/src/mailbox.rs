//! The event loop's mailbox. It orders all inputs that can change what the agent does.

use std::net::SocketAddr;
use std::sync::Arc;

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_tasks::connections::TunnelConnections;
use sandkeeper_proto::v1;
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::plan::Input;

/// The most queued messages. When it is full, sessions stop reading, and HTTP/2 backpressures their servers.
pub(crate) const CAPACITY: usize = 1_024;

/// One message to the loop.
#[derive(Debug)]
pub(crate) enum Message {
    /// A session has begun. Its messages follow, then its end.
    Opened {
        /// Its number.
        session: u64,
        /// The link for replies.
        link: Link,
    },
    /// A session is over.
    Closed {
        /// Its number.
        session: u64,
    },
    /// A message from a control node that the session does not handle itself.
    Server {
        /// The session's number.
        session: u64,
        /// The message.
        message: Box<v1::ServerMessage>,
        /// When it was received.
        received: BootTime,
        /// The send time of the newest heartbeat acknowledged in this session by then.
        heard: Option<BootTime>,
    },
    /// A control node has rejected the agent permanently.
    Rejected {
        /// Its address.
        server: String,
        /// Why.
        reason: String,
        /// Another running process has the same ledger.
        duplicate: bool,
        /// The later start of this ledger that the cluster has registered, or 0.
        registered_start: u64,
    },
    /// A runtime call has ended.
    Runtime(Input),
    /// Asks for the sandboxes that an eviction may choose from.
    Residents(oneshot::Sender<Vec<Resident>>),
    /// Takes the next step of an eviction.
    Evict {
        /// The victim.
        sandbox: Arc<SandboxSpec>,
        /// Its status reason.
        reason: String,
        /// Its files outside volumes are deleted once it has exited.
        discards: bool,
        /// Gets whether the eviction is complete.
        done: oneshot::Sender<bool>,
    },
}

/// Sends a message to the loop, and waits for its response. `None`: the agent is shutting down.
pub(crate) async fn request<T>(
    mailbox: &mpsc::Sender<Message>,
    message: impl FnOnce(oneshot::Sender<T>) -> Message,
) -> Option<T> {
    let (sender, response) = oneshot::channel();
    mailbox.send(message(sender)).await.ok()?;
    response.await.ok()
}

/// A sandbox of the agent's cluster that has processes or files on this host.
#[derive(Debug)]
pub(crate) struct Resident {
    pub(crate) spec: Arc<SandboxSpec>,
    pub(crate) has_exited: bool,
}

/// The agent's end of a session.
#[derive(Debug)]
pub(crate) struct Link {
    /// The address of the control node.
    pub(crate) server: SocketAddr,
    /// The connections for tunnels.
    pub(crate) tunnels: TunnelConnections,
    /// The outgoing queue. If the node stops reading and the queue fills, the session is closed.
    pub(crate) outbound: mpsc::Sender<v1::AgentMessage>,
    /// Ends the session.
    pub(crate) close: CancellationToken,
}
