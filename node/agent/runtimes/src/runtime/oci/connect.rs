//! Connects to the supervisor of a container: through its socket, or else through a relay that the OCI runtime starts
//! inside it. The relay serves gVisor, and the first task of a container with its own init.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::AsFd as _;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use nix::sys::signal::Signal;
use parking_lot::Mutex;
use sandkeeper_agent_base::files::{self, Durability};
use sandkeeper_agent_base::spec::NetworkMode;
use sandkeeper_agent_shim::enter::Host;
use sandkeeper_agent_shim::supervisor::{DIAL, RELAY};
use sandkeeper_agent_shim::{self as shim, SandboxDir, ShimProcess};
use sandkeeper_async::blocking;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::unix::pipe;
use tokio::sync::Semaphore;

use crate::duplex::Duplex;
use crate::runtime::child_workload::Shims;
use crate::runtime::container::supervisor::{RELAY_GRACE, open_socket, program, spec};
use crate::runtime::exec::ExecError;
use crate::runtime::shim_client::nothing;
use crate::runtime::supervisor::{Channel, OomKills, cannot_reach, oom_counters};

/// Held while the description of a relay is written, which concurrent tasks would all do.
static DESCRIBING: Mutex<()> = Mutex::new(());
/// The longest wait for a container's socket. A nesting container can put it on a file system that never responds.
const OPEN_TIMEOUT: Duration = Duration::from_secs(30);
/// The most threads that one container can block that way.
const CONCURRENT_OPENS: usize = 2;

/// The permits to open the socket of a container.
fn opens_of(id: &str) -> Arc<Semaphore> {
    static IN_USE: Mutex<BTreeMap<String, Weak<Semaphore>>> = Mutex::new(BTreeMap::new());
    let mut in_use = IN_USE.lock();
    in_use.retain(|_, opens| opens.strong_count() > 0);
    let opens =
        in_use.get(id).and_then(Weak::upgrade).unwrap_or_else(|| Arc::new(Semaphore::new(CONCURRENT_OPENS)));
    in_use.insert(id.to_owned(), Arc::downgrade(&opens));
    opens
}

/// See [`crate::runtime::Tasks::connect`].
pub(in crate::runtime) async fn connect(shims: &Arc<Shims>, id: &str) -> Result<Channel, ExecError> {
    let liveness = shims.guards.handle(id).ok_or(ExecError::NotRunning)?.liveness();
    let dir = shims.guards.dir(id);
    let counters = oom_counters(&shims.hierarchy.memory_groups(id));
    let opened = tokio::time::timeout(OPEN_TIMEOUT, async {
        let permit = opens_of(id).acquire_owned().await;
        blocking(move || {
            let _permit = permit;
            let ShimProcess { pid, start_ticks, .. } = dir.read_first_process().ok()??;
            let open = || open_socket(Host { pid, start_ticks });
            // Both ends belong to the caller's network, and CRIU can save only those of the container's.
            let socket = if super::memory::is_saveable(&dir) {
                super::memory::in_network_of(pid, open)
            } else {
                open()
            };
            Some((socket, OomKills::read(counters), dir))
        })
        .await
    });
    let opened = opened.await.map_err(|elapsed| cannot_reach(&io::Error::from(elapsed)))?;
    let (socket, oom_kills, dir) = opened.ok_or(ExecError::NotRunning)?;
    match socket {
        Ok(socket) => return Channel::direct(socket, liveness, oom_kills),
        Err(error) if error.kind() == ErrorKind::WouldBlock => return Err(cannot_reach(&error)),
        // The relay runs inside the sandbox, so it is safe wherever the socket's path leads.
        Err(_) => {}
    }
    let relay = relay(shims, dir, RELAY).await.map_err(|error| cannot_reach(&error))?;
    Ok(Channel::new(relay, liveness, oom_kills))
}

/// Connects to a loopback port of a container whose network stack is not the host's.
pub(in crate::runtime) async fn dial_loopback(shims: &Arc<Shims>, id: &str, port: u16) -> io::Result<Duplex> {
    let mut relay = relay(shims, shims.guards.dir(id), DIAL).await?;
    relay.write_u16(port).await?;
    relay.read_u8().await.map_err(|_| ErrorKind::ConnectionRefused)?;
    Ok(relay)
}

/// Runs a stage of the supervisor's program in a container, until shortly after the connection is closed.
async fn relay(shims: &Arc<Shims>, dir: SandboxDir, stage: &'static str) -> io::Result<Duplex> {
    let (held, mut closed) = pipe::pipe()?;
    let starting = Arc::clone(shims);
    let (relay, reader, writer) = blocking(move || start_relay(&starting, &dir, stage)).await?;
    let owner = Arc::clone(shims);
    shims.guards.spawn(async move {
        let abandoned = async {
            let _ = closed.read_u8().await;
            tokio::time::sleep(RELAY_GRACE).await;
        };
        if owner.guards.unless_released(abandoned).await.is_some() {
            blocking(move || relay.signal(Signal::SIGKILL)).await;
        }
    });
    Ok(Duplex::Relay { reader, writer: Some(writer), held: held.into_nonblocking_fd()? })
}

/// Blocks.
fn start_relay(
    shims: &Shims,
    dir: &SandboxDir,
    stage: &str,
) -> io::Result<(ShimProcess, pipe::Receiver, pipe::Sender)> {
    let (stdin, writer) = io::pipe()?;
    let (reader, stdout) = io::pipe()?;
    let spec = describe_relay(dir, stage)?;
    let arguments = [OsStr::new("sandkeeper"), shim::RELAY.as_ref(), "--spec".as_ref(), spec.as_ref()];
    let relay =
        shims.guards.fork_client.start(&arguments, [stdin.as_fd(), stdout.as_fd(), nothing()?.as_fd()])?;
    Ok((relay, pipe::Receiver::from_owned_fd(reader.into())?, pipe::Sender::from_owned_fd(writer.into())?))
}

/// Returns the file with the OCI description of a relay. Blocks.
fn describe_relay(dir: &SandboxDir, stage: &str) -> io::Result<PathBuf> {
    let _describing = DESCRIBING.lock();
    let path = dir.path().join(format!("{stage}.json"));
    if path.exists() {
        return Ok(path);
    }
    let stored = dir.read_spec()?.ok_or(ErrorKind::NotFound)?;
    let own_network = stored.sandbox.network != NetworkMode::Host;
    let container = stored.container.ok_or(ErrorKind::NotFound)?;
    let mut config: Value = serde_json::from_slice(&fs::read(dir.oci_config())?)?;
    let mut process = spec::relay(config["process"].take(), &container.supervisor, own_network);
    if let Some(devices) = &container.devices {
        spec::set_device_groups(&mut process, &devices.groups);
    }
    process["args"] = program::command(&container.supervisor, stage).into();
    files::replace(&path, process.to_string().as_bytes(), Durability::UntilReboot)
        .map_err(|fault| fault.source)?;
    Ok(path)
}
