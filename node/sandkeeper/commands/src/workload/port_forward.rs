//! `sandkeeper port-forward`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt as _, Stream, StreamExt as _};
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::human;
use sandkeeper_cli_base::interrupt::Interrupt;
use sandkeeper_cli_base::output::{self, note};
use sandkeeper_client::{Bytes, Client, ClientError, Code, PortReader, PortWriter, Reason, v1};
use serde::Serialize;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use crate::support::version_check::explain_no_tasks;
use crate::target::{by_id, named};

/// The most bytes that are read from a connection at once.
const READ_BYTES: usize = 64 * 1024;
/// The pause after a failed accept.
const ACCEPT_RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Forward local TCP ports to a sandbox
///
/// Connections travel through a control node, so the agent does not have to be reachable. They also reach a program
/// that listens only on the sandbox's loopback interface, and a sandbox without a network. With host networking, only
/// the sandbox's own ports (--port) can be reached.
///
/// The command runs until it is interrupted or the sandbox is removed. If a control node fails, its connections are
/// reset, and new ones use another node.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  \
    sandkeeper port-forward web 8080:80\n  \
    sandkeeper port-forward db 5432\n  \
    sandkeeper port-forward web :80 :443")]
pub struct PortForwardArgs {
    /// Sandbox name or ID
    #[arg(value_name = "NAME")]
    name: String,
    /// LOCAL:REMOTE, or PORT for the same port on both sides, or :REMOTE for any free local port
    #[arg(value_name = "LOCAL:REMOTE", required = true, value_parser = mapping)]
    ports: Vec<PortMapping>,
    /// Local address to listen on. Anybody who can connect to it reaches the sandbox with your credentials
    #[arg(long, value_name = "IP", default_value = "127.0.0.1")]
    address: IpAddr,
}

/// A forwarded port, as it is printed.
#[derive(Serialize)]
struct Forwarded {
    local_address: SocketAddr,
    remote_port: u16,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PortMapping {
    /// 0 for any free port.
    local: u16,
    remote: u16,
}

/// A local socket whose connections lead to a port of the sandbox.
struct Listener {
    socket: TcpListener,
    remote_port: u16,
}

/// Which end has broken a connection.
enum RelayError {
    Local,
    Remote(ClientError),
}

fn mapping(text: &str) -> Result<PortMapping, String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (if local.is_empty() { Ok(0) } else { local.parse() }, remote.parse()) {
        (Ok(local), Ok(remote @ 1..)) => Ok(PortMapping { local, remote }),
        _ => Err(format!("`{text}` is not LOCAL:REMOTE, PORT or :REMOTE with ports from 1 to 65535")),
    }
}

/// Listens, and forwards connections until a signal arrives.
pub async fn run(args: &PortForwardArgs, context: &Context) -> Result<(), CliError> {
    let sandbox = by_id(&find_reachable(args, context).await?);
    let mut interrupt = Interrupt::listen()?;
    // Each connection takes a file descriptor. If the limit stays low, fewer connections fit.
    let _ = sandkeeper_cli_base::os::allow_open_files();
    let mut listeners = Vec::new();
    let mut forwarded = Vec::new();
    for &PortMapping { local, remote: remote_port } in &args.ports {
        let address = SocketAddr::new(args.address, local);
        let socket = TcpListener::bind(address).await.map_err(|error| {
            anyhow!("cannot listen on {address}: {error}; choose another local port, or any free one with :{remote_port}")
        })?;
        forwarded.push(Forwarded { local_address: socket.local_addr()?, remote_port });
        listeners.push(Listener { socket, remote_port });
    }
    if context.output.is_table() {
        let line = |port: &Forwarded| {
            format!("Forwarding {} to {}:{}", port.local_address, args.name, port.remote_port)
        };
        output::text(&forwarded.iter().map(line).collect::<Vec<_>>().join("\n"))?;
    } else {
        context.output.value(&forwarded)?;
    }
    tokio::select! {
        error = serve(&listeners, &context.client, &sandbox) => Err(explain_no_tasks("port-forward", error.into())),
        _ = interrupt.received() => Ok(()),
    }
}

/// Finds the sandbox, and rejects what no connection could reach.
async fn find_reachable(args: &PortForwardArgs, context: &Context) -> Result<v1::Sandbox, CliError> {
    let target = named(&args.name, context).await?;
    let sandbox =
        context.client.get(target, context.read()).await?.sandbox.context("the response has no sandbox")?;
    // The first connection wakes such a sandbox.
    let resumes = sandbox.phase() == v1::Phase::Suspended
        && sandbox.options.as_ref().is_some_and(|options| options.auto_resume);
    let wakes = sandbox.idle_timed_out || resumes;
    if !wakes
        && !matches!(
            sandbox.phase(),
            v1::Phase::Pending | v1::Phase::Allocated | v1::Phase::Running | v1::Phase::Lost
        )
    {
        let phase = human::phase(&sandbox);
        return Err(
            anyhow!("cannot forward to sandbox {}: it is {phase}, and must be RUNNING", args.name).into()
        );
    }
    // On the host's network, any other port would belong to the agent's machine.
    let undeclared = args
        .ports
        .iter()
        .map(|mapping| mapping.remote)
        .find(|port| !sandbox.exposed_ports.contains(&i32::from(*port)));
    if sandbox.network() == v1::NetworkMode::Host
        && let Some(port) = undeclared
    {
        return Err(anyhow!(
            "cannot forward to port {port}: sandbox {} uses the host's network, and that is not one of its ports; create \
             it with --port {port}, or with a network of its own",
            args.name
        )
        .into());
    }
    Ok(sandbox)
}

/// Accepts and forwards connections. Returns an error that every later connection would get too.
async fn serve(listeners: &[Listener], client: &Client, sandbox: &v1::SandboxRef) -> ClientError {
    let mut incoming = stream::select_all(listeners.iter().map(|listener| Box::pin(listener.incoming())));
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some((socket, port)) = incoming.next() => {
                connections.push(forward(socket, client, sandbox, port).map(move |result| (port, result)));
            }
            Some((port, result)) = connections.next() => match result {
                Ok(()) => {}
                Err(error) if is_permanent(&error) => return error,
                Err(error) => note(format!("warning: a connection to port {port} failed: {error}")),
            },
        }
    }
}

impl Listener {
    /// Its connections, each with the port that it leads to. The stream never ends.
    fn incoming(&self) -> impl Stream<Item = (TcpStream, u16)> {
        stream::repeat(()).then(move |()| async move { (accept(&self.socket).await, self.remote_port) })
    }
}

/// Waits for a connection. An error, such as a lack of file descriptors, may pass, so it is only reported.
async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return socket,
            Err(error) => note(format!("warning: cannot accept a connection: {error}")),
        }
        sleep(ACCEPT_RETRY_PAUSE).await;
    }
}

fn is_permanent(error: &ClientError) -> bool {
    matches!(error.code(), Some(Code::Unimplemented | Code::Unauthenticated))
        || matches!(error.known_reason(), Reason::SandboxNotFound | Reason::PermissionDenied)
}

/// Carries one connection. After a failure it is reset, so that its peer does not treat partial data as complete.
async fn forward(
    mut socket: TcpStream,
    client: &Client,
    sandbox: &v1::SandboxRef,
    port: u16,
) -> Result<(), ClientError> {
    let result = match client.forward_port(sandbox.clone(), port).await {
        Ok((writer, reader)) => relay(&mut socket, writer, reader).await,
        Err(error) => Err(RelayError::Remote(error)),
    };
    if result.is_err() {
        // This fails only if the connection is gone already.
        let _ = socket.set_zero_linger();
    }
    match result {
        Ok(()) | Err(RelayError::Local) => Ok(()),
        Err(RelayError::Remote(error)) => Err(error),
    }
}

/// Copies both directions until each is closed.
async fn relay(socket: &mut TcpStream, writer: PortWriter, mut reader: PortReader) -> Result<(), RelayError> {
    socket.set_nodelay(true).map_err(|_| RelayError::Local)?;
    let (mut from_peer, mut to_peer) = socket.split();
    let send = async move {
        let mut buffer = vec![0; READ_BYTES];
        loop {
            let read = from_peer.read(&mut buffer).await.map_err(|_| RelayError::Local)?;
            // Returning drops the writer. If the remote end has failed, the reader reports that.
            if read == 0 || !writer.write(Bytes::copy_from_slice(&buffer[..read])).await {
                return Ok::<(), RelayError>(());
            }
        }
    };
    let receive = async move {
        while let Some(bytes) = reader.next().await.map_err(RelayError::Remote)? {
            to_peer.write_all(&bytes).await.map_err(|_| RelayError::Local)?;
        }
        to_peer.shutdown().await.map_err(|_| RelayError::Local)?;
        reader.finish().await.map_err(RelayError::Remote)
    };
    tokio::try_join!(send, receive).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_mapped_as_kubectl_maps_them() {
        assert_eq!(mapping("8080:80"), Ok(PortMapping { local: 8080, remote: 80 }));
        assert_eq!(mapping("80"), Ok(PortMapping { local: 80, remote: 80 }));
        assert_eq!(mapping(":80"), Ok(PortMapping { local: 0, remote: 80 }));
        for text in ["", ":", "0", "80:", "80:0", "65536:80", "a:b", "1:2:3"] {
            assert!(mapping(text).is_err(), "{text}");
        }
    }
}
