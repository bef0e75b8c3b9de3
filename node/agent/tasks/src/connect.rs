//! Carries a TCP connection between a caller and a port of a sandbox.

use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use sandkeeper_agent_base::spec::{NetworkMode, SandboxSpec};
use sandkeeper_proto::v1::exec_input::Input;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_proto::v1::{self, TunnelFailureKind};
use sandkeeper_supervisor::STDIN_WINDOW;
use sandkeeper_transport::shares::Full;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::input::{InputBuffer, Space};
use super::{Down, Failure, Gone, Tunnel, Up};
use sandkeeper_agent_activity::Recorder;
use sandkeeper_agent_runtimes::duplex::Duplex;
use sandkeeper_agent_runtimes::runtime::Tasks;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The most bytes in one message to the caller.
const READ_BYTES: usize = 64 * 1024;

/// Why a connection ended before both sides had closed it.
enum Broken {
    Caller,
    Port(io::Error),
    Limit(Full),
}

impl From<Gone> for Broken {
    fn from(_: Gone) -> Self {
        Self::Caller
    }
}

/// Connects to a port.
pub(super) async fn dial(
    runtime: &dyn Tasks,
    sandbox: &SandboxSpec,
    task: v1::ConnectTask,
) -> Result<Duplex, Failure> {
    if !runtime.runs_workloads() {
        return Err(Failure::new(TunnelFailureKind::NotSupported, "a simulated sandbox has no ports"));
    }
    let port = reachable_port(sandbox, task.port)?;
    let connected = timeout(CONNECT_TIMEOUT, runtime.dial_inside(sandbox, port)).await;
    connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into())).map_err(|error| {
        if error.kind() == ErrorKind::QuotaExceeded {
            return Failure::new(TunnelFailureKind::TooMany, error.to_string());
        }
        let reason = format!(
            "cannot connect to port {port} of sandbox {}: {error}; check that a program listens on it",
            sandbox.name
        );
        Failure::new(TunnelFailureKind::ConnectionRefused, reason)
    })
}

/// Relays until both directions are closed.
pub(super) async fn run(
    tunnel: &mut Tunnel,
    buffer: &InputBuffer,
    mut socket: Duplex,
    port: i32,
    recorder: Option<Recorder>,
) -> Result<(), Failure> {
    let Err(broken) = relay(tunnel, buffer, &mut socket, recorder.as_ref()).await else { return Ok(()) };
    // A reset tells the program that its input is incomplete. If the socket has failed, it knows already.
    if let Duplex::Tcp(socket) = &socket {
        let _ = socket.set_zero_linger();
    }
    match broken {
        Broken::Caller => Ok(()),
        Broken::Limit(full) => Err(Failure::interrupted(&full)),
        Broken::Port(error) => Err(Failure::new(
            TunnelFailureKind::Unspecified,
            format!("the connection to port {port} failed: {error}"),
        )),
    }
}

/// Checks that a port belongs to the sandbox. On the host's network, other ports belong to the machine.
fn reachable_port(sandbox: &SandboxSpec, port: i32) -> Result<u16, Failure> {
    let is_own = |port: &u16| sandbox.network != NetworkMode::Host || sandbox.ports.contains(port);
    u16::try_from(port).ok().filter(is_own).ok_or_else(|| {
        let reason = format!(
            "sandbox {} uses the host's network, and port {port} is not one of its ports; create it with --port \
             {port}, or with a network of its own",
            sandbox.name
        );
        Failure::new(TunnelFailureKind::PermissionDenied, reason)
    })
}

async fn relay(
    tunnel: &mut Tunnel,
    buffer: &InputBuffer,
    socket: &mut Duplex,
    recorder: Option<&Recorder>,
) -> Result<(), Broken> {
    let Tunnel { up, down } = tunnel;
    if let Duplex::Tcp(socket) = socket {
        socket.set_nodelay(true).map_err(Broken::Port)?;
    }
    let started = v1::ExecStarted { stdin_window: STDIN_WINDOW as u64, ..v1::ExecStarted::default() };
    up.send(Output::Started(started)).await?;
    let (from_port, to_port) = tokio::io::split(socket);
    let (queue, queued) = mpsc::unbounded_channel();
    let both = async {
        // A port that stops reading may have sent a response, so a failed write does not end the reading.
        let written = async { Ok(write(queued, to_port, up).await) };
        tokio::try_join!(written, read(from_port, up))?.0
    };
    tokio::select! {
        relayed = both => relayed?,
        broken = receive(down, buffer, queue, recorder) => return Err(broken),
        // The end of the input may be stuck behind bytes that the port does not read.
        () = up.0.closed() => return Err(Broken::Caller),
    }
    // Everything is delivered, whether or not the caller is still there.
    let _ = up.send(Output::Exited(v1::ExecExited::default())).await;
    Ok(())
}

/// Bytes for the port.
type Queued = (Bytes, Space);

/// Queues the caller's bytes and records its cells, until the caller has gone or the bytes do not fit.
async fn receive(
    down: &mut Down,
    buffer: &InputBuffer,
    queue: mpsc::UnboundedSender<Queued>,
    recorder: Option<&Recorder>,
) -> Broken {
    let mut queue = Some(queue);
    let mut cell = None;
    while let Some(message) = down.next().await {
        match (message.input.and_then(|input| input.input), &queue) {
            (Some(Input::Stdin(bytes)), Some(open)) => match buffer.reserve(bytes.len()).await {
                // The receiver is closed after a failed write.
                Ok(space) => drop(open.send((bytes, space))),
                Err(full) => return Broken::Limit(full),
            },
            (Some(Input::EndOfStdin(_)), _) => queue = None,
            (Some(Input::CellStarted(code)), _) => {
                cell = recorder.map(|recorder| Box::new(recorder.cell(&code)))
            }
            (Some(Input::CellEnded(result)), _) => {
                if let Some(cell) = cell.take() {
                    cell.end_cell(&result);
                }
            }
            _ => {}
        }
    }
    Broken::Caller
}

async fn write(
    mut queued: mpsc::UnboundedReceiver<Queued>,
    mut port: impl AsyncWrite + Unpin,
    up: &Up,
) -> Result<(), Broken> {
    while let Some((bytes, share)) = queued.recv().await {
        port.write_all(&bytes).await.map_err(Broken::Port)?;
        drop(share);
        up.send(Output::StdinTaken(bytes.len() as u64)).await?;
    }
    // This fails only if the port has closed the connection already.
    let _ = port.shutdown().await;
    Ok(())
}

async fn read(mut port: impl AsyncRead + Unpin, up: &Up) -> Result<(), Broken> {
    let mut buffer = BytesMut::new();
    loop {
        // Small reads share one allocation.
        if buffer.capacity() < READ_BYTES / 8 {
            buffer.reserve(READ_BYTES);
        }
        if port.read_buf(&mut buffer).await.map_err(Broken::Port)? == 0 {
            return Ok(up.send(Output::EndOfStdout(v1::EndOfOutput {})).await?);
        }
        up.send(Output::Stdout(buffer.split().freeze())).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_ports_are_reachable_on_the_host_network() {
        let reaches = |network, port| {
            reachable_port(&SandboxSpec { network, ports: vec![8080], ..SandboxSpec::default() }, port)
                .is_ok()
        };
        assert!(reaches(NetworkMode::Host, 8080));
        assert!(!reaches(NetworkMode::Host, 8081) && !reaches(NetworkMode::Host, 8080 + 65_536));
        assert!(reaches(NetworkMode::Bridge, 8081) && reaches(NetworkMode::None, 8081));
    }
}
