//! Decides which socket tasks a sandbox may have.
//!
//! A listener lets the sandbox's programs reach whatever its caller connects them to, which no egress rule can check.

use std::time::Duration;

use futures::future::BoxFuture;
use sandkeeper_control_consensus::replica::View;
use sandkeeper_proto::v1::socket_task::Operation;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{NetworkMode, Sandbox, State};
use tokio::time::Instant;
use tonic::Status;

use crate::services::Api;
use crate::services::status::Problem;

/// How often an open task is checked. A change of a policy wakes no waiter of a sandbox.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The first cluster version in which every node closes a resumed task that the rules forbid.
const SOCKETS_SINCE: u32 = 18;

/// Fails if the cluster, the egress rules or the network of the sandbox forbid the task.
pub(super) fn check(task: &v1::SocketTask, state: &State, sandbox: &Sandbox) -> Result<(), Status> {
    if state.cluster_version() < SOCKETS_SINCE {
        let text =
            format!("this kind of forwarding needs cluster version {SOCKETS_SINCE}; upgrade the cluster");
        return Err(Problem::new(Reason::NotSupported, text).status());
    }
    if task.is_reverse() && !state.allows_reverse_forwarding(sandbox) {
        return Err(reverse_denied(sandbox));
    }
    if sandbox.network_mode() == Some(NetworkMode::Host)
        && let Some(port) = tcp_port(task)
    {
        return check_own_port(sandbox, port);
    }
    Ok(())
}

/// The TCP port that a task listens on or connects to, if it names one.
fn tcp_port(task: &v1::SocketTask) -> Option<i32> {
    match task.operation.as_ref()? {
        Operation::ListenPort(port) => Some(*port),
        Operation::ConnectHost(target) => Some(target.port),
        Operation::ConnectPath(_)
        | Operation::ListenPath(_)
        | Operation::ListenTemporary(_)
        | Operation::Accept(_) => None,
    }
}

/// On the host's network, a sandbox may use only the ports that it was created with. The others belong to the machine.
fn check_own_port(sandbox: &Sandbox, port: i32) -> Result<(), Status> {
    if sandbox.spec.template.ports.iter().any(|own| i32::from(*own) == port) {
        return Ok(());
    }
    let text = format!(
        "sandbox {} uses the host's network, and port {port} is not one of its ports; use a port that it was created \
         with (--port), or give it a network of its own",
        sandbox.spec.name
    );
    Err(Problem::new(Reason::DeniedInSandbox, text).status())
}

fn reverse_denied(sandbox: &Sandbox) -> Status {
    let text = format!(
        "remote and agent forwarding would bypass the egress rules of this sandbox; an operator can permit them in the \
         egress policy of namespace {}, with --allow-reverse-forwarding",
        sandbox.spec.name.namespace
    );
    Problem::new(Reason::ReverseForwardingDenied, text).status()
}

impl Api {
    /// Returns the error for a sandbox's listeners and their connections, once its rules forbid them.
    pub(super) fn until_reverse_denied(&self, sandbox: &Sandbox) -> BoxFuture<'static, Status> {
        let api = self.clone();
        let id = sandbox.id.clone();
        Box::pin(async move {
            let find_denial = |view: &View| {
                view.state
                    .sandbox(&id)
                    .filter(|now| !view.state.allows_reverse_forwarding(now))
                    .map(reverse_denied)
            };
            loop {
                let deadline = Instant::now() + RECHECK_INTERVAL;
                let found =
                    api.parts().waiters.until(&id, api.parts().raft.replica(), deadline, find_denial).await;
                if let Some((_, status)) = found {
                    return status;
                }
            }
        })
    }
}
