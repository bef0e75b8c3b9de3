//! `sandkeeper port-forward`.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::Args;
use futures::stream::{self, FuturesUnordered};
use futures::{FutureExt as _, StreamExt as _};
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

use crate::cmd::support::version_check::explain_no_tasks;
use crate::cmd::target::{by_id, named};

/// The most bytes that are read from a connection at once.
const CHUNK: usize = 64 * 1024;
/// The pause after a failed accept.
const PAUSE: Duration = Duration::from_millis(100);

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
    ports: Vec<(u16, u16)>,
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

/// The local port, which is 0 for any, and the remote port.
fn mapping(text: &str) -> Result<(u16, u16), String> {
    let (local, remote) = text.split_once(':').unwrap_or((text, text));
    match (if local.is_empty() { Ok(0) } else { local.parse() }, remote.parse()) {
        (Ok(local), Ok(remote @ 1..)) => Ok((local, remote)),
        _ => Err(format!("`{text}` is not LOCAL:REMOTE, PORT or :REMOTE with ports from 1 to 65535")),
    }
}

/// Listens, and forwards connections until a signal arrives.
pub async fn run(args: &PortForwardArgs, context: &Context) -> Result<(), CliError> {
    let sandbox = by_id(&find(args, context).await?);
    let mut interrupt = Interrupt::listen()?;
    sandkeeper_daemons::service::allow_open_files();
    let mut listeners = Vec::new();
    let mut forwarded = Vec::new();
    for &(local, remote_port) in &args.ports {
        let address = SocketAddr::new(args.address, local);
        let listener = TcpListener::bind(address).await.map_err(|error| {
            anyhow!("cannot listen on {address}: {error}; choose another local port, or any free one with :{remote_port}")
        })?;
        forwarded.push(Forwarded { local_address: listener.local_addr()?, remote_port });
        listeners.push((listener, remote_port));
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
async fn find(args: &PortForwardArgs, context: &Context) -> Result<v1::Sandbox, CliError> {
    let target = named(&args.name, context).await?;
    let sandbox =
        context.client.get(target, context.read()).await?.sandbox.context("the response has no sandbox")?;
    // The first connection wakes such a sandbox.
    let resumes = sandbox.phase() == v1::Phase::Suspended
        && sandbox.options.as_ref().is_some_and(|all| all.auto_resume);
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
    let mut foreign =
        args.ports.iter().filter(|(_, port)| !sandbox.exposed_ports.contains(&i32::from(*port)));
    if let (v1::NetworkMode::Host, Some((_, port))) = (sandbox.network(), foreign.next()) {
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
async fn serve(listeners: &[(TcpListener, u16)], client: &Client, sandbox: &v1::SandboxRef) -> ClientError {
    let mut incoming = stream::select_all(listeners.iter().map(|listening| {
        Box::pin(stream::unfold(listening, |listening| async move {
            Some(((accept(&listening.0).await, listening.1), listening))
        }))
    }));
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some((socket, port)) = incoming.next() => {
                open.push(forward(socket, client, sandbox, port).map(move |result| (port, result)));
            }
            Some((port, result)) = open.next() => match result {
                Ok(()) => {}
                Err(error) if is_permanent(&error) => return error,
                Err(error) => note(format!("warning: a connection to port {port} failed: {error}")),
            },
        }
    }
}

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return socket,
            Err(error) => note(format!("warning: cannot accept a connection: {error}")),
        }
        sleep(PAUSE).await;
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
        Err(error) => Err(Some(error)),
    };
    if result.is_err() {
        // This fails only if the connection is gone already.
        let _ = socket.set_zero_linger();
    }
    result.err().flatten().map_or(Ok(()), Err)
}

/// Copies both directions until each is closed. An error of `None` means that the local peer broke the connection.
async fn relay(
    socket: &mut TcpStream,
    writer: PortWriter,
    mut reader: PortReader,
) -> Result<(), Option<ClientError>> {
    socket.set_nodelay(true).map_err(|_| None)?;
    let (mut from_peer, mut to_peer) = socket.split();
    let send = async move {
        let mut buffer = vec![0; CHUNK];
        loop {
            let read = from_peer.read(&mut buffer).await.map_err(|_| None)?;
            if read == 0 || !writer.write(Bytes::copy_from_slice(&buffer[..read])).await {
                return Ok::<(), Option<ClientError>>(());
            }
        }
    };
    let receive = async move {
        while let Some(bytes) = reader.next().await.map_err(Some)? {
            to_peer.write_all(&bytes).await.map_err(|_| None)?;
        }
        to_peer.shutdown().await.map_err(|_| None)?;
        reader.finish().await.map_err(Some)
    };
    tokio::try_join!(send, receive).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_mapped_as_kubectl_maps_them() {
        assert_eq!(mapping("8080:80"), Ok((8080, 80)));
        assert_eq!(mapping("80"), Ok((80, 80)));
        assert_eq!(mapping(":80"), Ok((0, 80)));
        for text in ["", ":", "0", "80:", "80:0", "65536:80", "a:b", "1:2:3"] {
            assert!(mapping(text).is_err(), "{text}");
        }
    }
}
