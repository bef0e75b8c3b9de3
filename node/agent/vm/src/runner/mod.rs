//! The runner: the process that owns one QEMU. The shim starts it as root, as a sandbox's workload.
//!
//! ```text
//! agent ── vm.sock ──► runner ─┬─ QMP ───────────► QEMU
//!   ▲                    │     └─ virtio-serial ─► guest
//!   └── vm-record.json ──┘
//! ```
//!
//! It survives the agent, copies the workload's output to its own, forwards signals, and exits with the workload's exit
//! code. QEMU dies with it. Both are unprivileged before the guest executes its first instruction.

mod control;
mod guest;
mod image;
mod jail;
mod launch;
mod process;
mod record;
mod server;
mod spec;
mod start;
#[cfg(test)]
mod tests;
mod text;
pub(crate) mod wire;

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use nix::sys::prctl;
use nix::sys::signal::SigSet;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use self::control::Control;
use self::guest::SHUTDOWN_TIMEOUT;
use self::launch::Launched;
use self::process::{Crash, Process};
use self::record::Recorder;
pub use self::record::{End, Record, StartError};
use self::server::Shared;
pub use self::spec::{Disk, Spec, Tap};
use self::start::{AttemptError, Vm};
use self::text::printable;
use self::wire::State;
use crate::context::Context;
use crate::memory::Key;
use crate::protocol::{Reply, Request};

/// The runner's first argument. The second is the directory that [`Spec::write`] has prepared.
pub const COMMAND: &str = "vm-runner";
/// The exit code of a VM that did not start or has crashed.
const FAILURE: u8 = 255;

/// Runs a VM if `args` (with the program's name first) ask for that, and otherwise returns `None`.
///
/// Call it in `main` before any thread is started.
pub fn run(args: impl IntoIterator<Item = OsString>) -> Option<ExitCode> {
    let mut args = args.into_iter().skip(1);
    args.next().filter(|command| command == COMMAND)?;
    let result = match (args.next(), args.next()) {
        (Some(directory), None) => run_in(Path::new(&directory)),
        _ => Err(io::Error::other(format!(
            "usage: {COMMAND} DIRECTORY (internal command, started by the agent)"
        ))),
    };
    Some(ExitCode::from(result.unwrap_or_else(|error| {
        let _ = writeln!(io::stderr(), "{error}");
        FAILURE
    })))
}

fn run_in(directory: &Path) -> io::Result<u8> {
    // Signals stay pending until they have handlers.
    SigSet::all().thread_block()?;
    // This applies to one thread and is inherited, so it comes before the others start.
    prctl::set_no_new_privs()?;
    let mut recorder = Recorder::create(directory).cannot("create the VM's record")?;
    let mut runtime = None;
    let mut server = None;
    let mut attempt = || {
        let listener = listen(directory).cannot("create the runner's socket")?;
        let spec = Spec::take(directory).cannot("read the VM's spec")?;
        let launched = launch::launch(&spec, directory)?;
        let runtime = runtime.insert(tokio::runtime::Builder::new_current_thread().enable_all().build()?);
        runtime.block_on(async {
            let (changes, receiver) = mpsc::channel(1);
            let state = watch::Sender::new(State::Starting);
            let shared = Arc::new(Shared { state, session: OnceLock::new(), changes });
            let serving = server::serve(tokio::net::UnixListener::from_std(listener)?, Arc::clone(&shared));
            server = Some(AbortOnDropHandle::new(tokio::spawn(serving)));
            supervise(spec, directory, launched, &shared, receiver, &mut recorder).await
        })
    };
    let end = attempt().unwrap_or_else(|error| End::NotStarted(StartError::Host(printable(error))));
    let code = match end {
        End::Exited { code, .. } => code,
        End::Saved(_) => 0,
        End::NotStarted(_) | End::Crashed { .. } => FAILURE,
    };
    // Clients read the record when their connection closes. If it cannot be written, the exit code remains.
    let _ = recorder.update(|record| record.end = Some(end));
    drop(server);
    if let Some(runtime) = runtime {
        runtime.shutdown_background();
    }
    Ok(code)
}

fn listen(directory: &Path) -> io::Result<UnixListener> {
    let directory = File::open(directory)?;
    let path = wire::socket_path(&directory);
    spec::remove_if_present(&path)?;
    let listener = UnixListener::bind(&path)?;
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

/// What has ended the supervision of a running VM.
enum Stopped {
    Saved(Key),
    /// The result of [`Request::Wait`].
    WaitEnded(io::Result<Reply>),
}

/// Runs the VM to its end. QEMU has exited when this returns `Ok`.
async fn supervise(
    spec: Spec,
    directory: &Path,
    launched: Launched,
    shared: &Shared,
    changes: mpsc::Receiver<server::ChangeRequest>,
    recorder: &mut Recorder,
) -> io::Result<End> {
    let signals = control::signals()?;
    let mut qemu = Process::watch(launched.pid, launched.console, launched.errors)?;
    SigSet::empty().thread_set_mask()?;

    let Vm { qmp, guest, storage } = match start::start(spec, directory, launched.ends, recorder).await {
        Ok(vm) => vm,
        Err(AttemptError::Certain(error)) => {
            qemu.kill().await;
            return Ok(End::NotStarted(error));
        }
        Err(AttemptError::Symptom(error)) => {
            let Crash { reason, stream_rejected, .. } = qemu.explain(&error.to_string()).await;
            return Ok(End::NotStarted(if stream_rejected {
                StartError::MemoryLost(format!("the memory image does not fit this VM: {reason}"))
            } else {
                StartError::Host(reason)
            }));
        }
    };
    shared.session.get_or_init(|| guest.session.clone());
    shared.state.send_replace(State::Running);

    let control = Control { qmp, guest: &guest, storage, state: &shared.state, recorder };
    // The session ends when QEMU exits.
    let stopped = tokio::select! {
        key = control.run(changes, signals) => Stopped::Saved(key),
        reply = guest.session.request(Request::Wait) => Stopped::WaitEnded(reply),
    };
    let end = match stopped {
        Stopped::Saved(key) => End::Saved(key),
        Stopped::WaitEnded(Ok(Reply::Exited { code, out_of_memory })) => {
            guest.shut_down().await;
            let _ = timeout(SHUTDOWN_TIMEOUT, qemu.exited()).await;
            End::Exited { code, out_of_memory }
        }
        Stopped::WaitEnded(other) => {
            let error = other.map_or_else(|error| error, guest::unexpected);
            let symptom = format!("lost the connection to the guest: {error}");
            let Crash { reason, out_of_memory, .. } = qemu.explain(&symptom).await;
            return Ok(End::Crashed { reason, out_of_memory });
        }
    };
    qemu.kill().await;
    Ok(end)
}
