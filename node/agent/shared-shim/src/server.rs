//! The process of a shared shim.

use std::ffi::CString;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd;
use std::process::ExitCode;
use std::time::Duration;

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe;
use tokio::net::{UnixListener, UnixStream};
use tokio::runtime::Builder;
use tokio_util::task::TaskTracker;

use super::log::Log;

const MAX_THREADS: usize = 4;
/// The pause after a failed accept, such as for lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);

/// Runs a shim's work as this process.
pub fn main(stage: &str, work: BoxFuture<'static, io::Result<()>>) -> ExitCode {
    let Ok(log) = Log::install() else { return ExitCode::FAILURE };
    let run = || -> io::Result<()> {
        // Ctrl-C in the agent's terminal must stop only the agent.
        nix::unistd::setsid()?;
        nix::sys::prctl::set_name(&CString::new(stage)?)?;
        let threads =
            std::thread::available_parallelism().map_or(1, |cpus| cpus.get().div_ceil(2)).min(MAX_THREADS);
        let runtime = Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
        let result = runtime.block_on(runtime.spawn(work));
        runtime.shutdown_background();
        result?
    };
    let result = run().inspect_err(|error| tracing::error!(%error, "{stage} has failed"));
    log.finish();
    if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Logs why a request has failed, unless the agent has merely gone away.
pub fn report(error: &io::Error) {
    if !matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
    {
        tracing::warn!(%error, "cannot serve a request of the agent");
    }
}

/// The listener that the agent has passed.
pub fn listener() -> io::Result<UnixListener> {
    let listener = std::os::unix::net::UnixListener::from(io::stdout().as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;
    UnixListener::from_std(listener)
}

/// Cancel safe.
pub async fn accept(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((socket, _)) => return socket,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection; retrying");
                tokio::time::sleep(ERROR_PAUSE).await;
            }
        }
    }
}

/// Serves each connection in a task, until the agent is gone and all of them have finished. An error only closes its
/// connection.
pub async fn serve(handle: impl Fn(UnixStream) -> BoxFuture<'static, io::Result<()>>) -> io::Result<()> {
    let listener = listener()?;
    let tasks = TaskTracker::new();
    let mut lifeline = pipe::Receiver::from_owned_fd(io::stdin().as_fd().try_clone_to_owned()?)?;
    loop {
        tokio::select! {
            socket = accept(&listener) => {
                tasks.spawn(handle(socket).inspect_err(report));
            }
            _ = lifeline.read_u8(), if !tasks.is_closed() => {
                tasks.close();
            }
            () = tasks.wait() => return Ok(()),
        }
    }
}
