//! Connects standard input and output to the supervisor of this container, and starts one if there is none.
//!
//! The agent runs this through the OCI runtime when it cannot open the socket itself: in a sandbox with its own kernel, and
//! for the first task of a container whose process 1 is not the supervisor.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixStream;
use std::process::{ExitCode, exit};

use sandkeeper_proto::v1;
use sandkeeper_supervisor::{Config, frame};

use super::{SOCKET, listen, spawn_side};
use crate::StageError;
use crate::container::shown_limits;

/// Held while a supervisor is started, so that concurrent relays start only one.
const LOCK: &str = "/dev/.sandkeeper.lock";

pub(super) fn run(config: Config) -> Result<ExitCode, StageError> {
    let socket = UnixStream::connect(SOCKET).or_else(|_| start_supervisor(config));
    let (stdin, mut stdout) =
        standard_streams().map_err(StageError::context("cannot use the standard streams"))?;
    let relaying = socket.and_then(|socket| {
        let writer = socket.try_clone()?;
        std::thread::Builder::new().spawn(move || {
            // After a write error, the supervisor's last messages may still be unread.
            if copy(stdin, writer).is_ok() {
                exit(0);
            }
        })?;
        Ok(socket)
    });
    let relayed = match relaying {
        Ok(socket) => copy(socket, stdout),
        Err(error) => stdout.write_all(&failure(&error)),
    };
    relayed.map(|()| ExitCode::SUCCESS).map_err(StageError::context("cannot relay the supervisor's output"))
}

/// See [`super::DIAL`].
pub(super) fn dial() -> io::Result<()> {
    let (mut stdin, mut stdout) = standard_streams()?;
    let mut port = [0; 2];
    stdin.read_exact(&mut port)?;
    let port = u16::from_be_bytes(port);
    let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))
        .or_else(|_| TcpStream::connect((Ipv6Addr::LOCALHOST, port)))?;
    stdout.write_all(&[0])?;
    let writer = socket.try_clone()?;
    std::thread::Builder::new()
        .spawn(move || copy(stdin, &writer).and_then(|()| writer.shutdown(Shutdown::Write)))?;
    copy(socket, stdout)
}

/// Standard input and output, without their buffers.
fn standard_streams() -> io::Result<(File, File)> {
    Ok((io::stdin().as_fd().try_clone_to_owned()?.into(), io::stdout().as_fd().try_clone_to_owned()?.into()))
}

/// Starts a supervisor unless one listens, and connects to it.
fn start_supervisor(config: Config) -> io::Result<UnixStream> {
    let lock = File::options().write(true).create(true).truncate(false).mode(0o600).open(LOCK)?;
    lock.lock()?;
    match UnixStream::connect(SOCKET) {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => fs::remove_file(SOCKET)?,
        connected => return connected,
    }
    shown_limits::cpus::pin_relay();
    spawn_side(config, listen()?, Some(lock))?;
    UnixStream::connect(SOCKET)
}

/// `io::copy` would use splice(2), which locks a pipe while it waits.
fn copy(mut from: impl Read, mut to: impl Write) -> io::Result<()> {
    let mut buffer = vec![0; 64 * 1024];
    loop {
        match from.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(count) => to.write_all(&buffer[..count])?,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

/// The frame that fails the task.
fn failure(error: &io::Error) -> Vec<u8> {
    let reason = format!("cannot reach the sandbox's supervisor: {error}");
    let failure = Some(v1::TunnelFailure {
        kind: v1::TunnelFailureKind::CanNotStart.into(),
        reason,
        ..Default::default()
    });
    let mut bytes = Vec::new();
    frame::encode(&v1::TunnelUp { failure, ..v1::TunnelUp::default() }, &mut bytes);
    bytes
}
