//! Sockets inside a sandbox: connections to its Unix sockets and its own addresses, and listeners.

use std::net::SocketAddr;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::socket_task::Operation;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::forward::{PortReader, PortWriter, halves};
use crate::client::Client;
use crate::error::ClientError;
use crate::task::{Outputs, Rpc, Started, task_in};
use crate::versions::SOCKETS;

/// Where a [`Listener`] listens in its sandbox.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ListenAddress {
    /// A TCP port of the loopback interface. 0 selects a free one.
    Port(u16),
    /// A Unix socket. A relative path starts at the user's home.
    Path(String),
    /// A Unix socket in a new private directory.
    Temporary,
}

/// A listener in a sandbox. Dropping it closes it, and leaves its accepted connections open.
#[derive(Debug)]
pub struct Listener {
    sandbox: v1::SandboxRef,
    bound: v1::ListenerEvent,
    outputs: Outputs,
    inputs: mpsc::Sender<v1::ExecInput>,
}

/// A connection that waits for [`Client::accept`], for up to a minute.
#[derive(Debug)]
pub struct Incoming {
    sandbox: v1::SandboxRef,
    accept: v1::AcceptConnection,
    origin: Option<SocketAddr>,
}

impl Client {
    /// Connects to a Unix socket of a running sandbox, as its user. A relative path starts at that user's home.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with a reason such as `CONNECTION_REFUSED`, `NOT_FOUND_IN_SANDBOX` or `DENIED_IN_SANDBOX`.
    pub async fn connect_path(
        &self,
        target: v1::SandboxRef,
        path: String,
    ) -> Result<(PortWriter, PortReader), ClientError> {
        self.start_socket(target, Operation::ConnectPath(path)).await.map(halves)
    }

    /// Connects to a TCP port at one of a running sandbox's own names or addresses. An empty `host` is its host name.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with a reason such as `CONNECTION_REFUSED`, or `DENIED_IN_SANDBOX` for any other host.
    pub async fn connect_host(
        &self,
        target: v1::SandboxRef,
        host: String,
        port: u16,
    ) -> Result<(PortWriter, PortReader), ClientError> {
        let operation = Operation::ConnectHost(v1::HostPort { host, port: port.into() });
        self.start_socket(target, operation).await.map(halves)
    }

    /// Listens in a running sandbox, as its user.
    ///
    /// # Errors
    /// [`ClientError::Refused`] with a reason such as `EXISTS_IN_SANDBOX`, or `REVERSE_FORWARDING_DENIED` under egress rules.
    pub async fn listen(
        &self,
        target: v1::SandboxRef,
        address: ListenAddress,
    ) -> Result<Listener, ClientError> {
        let operation = match address {
            ListenAddress::Port(port) => Operation::ListenPort(port.into()),
            ListenAddress::Path(path) => Operation::ListenPath(path),
            ListenAddress::Temporary => Operation::ListenTemporary(v1::TemporarySocket {}),
        };
        let began = Instant::now();
        let Started { inputs, mut outputs, .. } = self.start_socket(target.clone(), operation).await?;
        let bound = self.in_time(began, next_event(&mut outputs)).await?;
        Ok(Listener { sandbox: target, bound, outputs, inputs })
    }

    /// Takes a connection that a [`Listener`] has announced.
    ///
    /// # Errors
    /// As for [`Self::listen`], or with `NOT_FOUND_IN_SANDBOX` if the connection or its listener is gone.
    pub async fn accept(&self, incoming: Incoming) -> Result<(PortWriter, PortReader), ClientError> {
        self.start_socket(incoming.sandbox, Operation::Accept(incoming.accept)).await.map(halves)
    }

    async fn start_socket(
        &self,
        target: v1::SandboxRef,
        operation: Operation,
    ) -> Result<Started, ClientError> {
        self.require_version(SOCKETS, "this kind of forwarding").await?;
        let start = task_in(target, Task::Socket(v1::SocketTask { operation: Some(operation) }));
        let started = self.start_task(&start, Rpc::Socket).await?;
        Ok(started.expect("a socket task has no plain RPC to fall back on"))
    }
}

impl Listener {
    /// Its TCP port, or 0.
    pub fn port(&self) -> u16 {
        u16::try_from(self.bound.port).unwrap_or_default()
    }

    /// The absolute path of its Unix socket, or an empty string.
    pub fn path(&self) -> &str {
        &self.bound.path
    }

    /// Waits for the next connection. Cancel safe.
    ///
    /// # Errors
    /// If the listener has ended, for example with its sandbox, or because egress rules now forbid it.
    pub async fn next(&mut self) -> Result<Incoming, ClientError> {
        let v1::ListenerEvent { connection_id, origin, .. } = next_event(&mut self.outputs).await?;
        let accept = v1::AcceptConnection { listener_id: self.bound.listener_id.clone(), connection_id };
        Ok(Incoming { sandbox: self.sandbox.clone(), accept, origin: origin.parse().ok() })
    }

    /// Closes the listener, and waits until its address is free.
    ///
    /// # Errors
    /// As for [`Self::next`].
    pub async fn close(self) -> Result<(), ClientError> {
        drop(self.inputs);
        self.outputs.merge().await.map(drop)
    }
}

impl Incoming {
    /// The source of a TCP connection, as the sandbox reports it.
    pub fn origin(&self) -> Option<SocketAddr> {
        self.origin
    }
}

async fn next_event(outputs: &mut Outputs) -> Result<v1::ListenerEvent, ClientError> {
    match outputs.next_of_operation().await? {
        Some(Output::Result(v1::TaskResult { listener: Some(event), .. })) => Ok(*event),
        _ => Err(outputs.broken("the listener has ended in the sandbox")),
    }
}
