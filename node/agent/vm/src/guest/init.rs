//! Serves the runner's streams.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use nix::sys::reboot::{RebootMode, reboot};
use nix::sys::signal::Signal::{SIGKILL, SIGTERM};
use nix::sys::wait::{WaitStatus, waitpid};
use nix::time::{ClockId, clock_settime};
use nix::unistd::{Pid, sync};
use sandkeeper_system::unix_time;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Mutex, OnceCell, watch};
use tokio::task::spawn_blocking;

use super::output::Output;
use super::sandbox::{SOCKET, Sandbox};
use super::{cgroup, identity, network};
use crate::channel::{Stream, TASK_LINGER, TCP_LINGER, relay};
use crate::context::Context;
use crate::protocol::{self, Identity, MAX_REPLY_BYTES, Open, Reply, Request, Spec};

/// How long a power-off waits for the sandbox's processes to die.
const KILL_DEADLINE: Duration = Duration::from_secs(10);

pub(super) struct Init {
    /// The sandbox's first process.
    pid: i32,
    /// The sandbox waits for its spec on this socket.
    launch: Mutex<Option<UnixStream>>,
    stop_signal: OnceCell<i32>,
    exit_code: watch::Receiver<Option<u8>>,
    output: Output,
}

impl Init {
    pub(super) fn new(Sandbox { pid, launch, output }: Sandbox) -> io::Result<Self> {
        let (exited, exit_code) = watch::channel(None);
        // The thread ends with the sandbox. The kernel reports that once all of its processes and mounts are gone.
        spawn_blocking(move || {
            exited.send_replace(Some(match waitpid(Pid::from_raw(pid), None) {
                Ok(WaitStatus::Exited(_, code)) => code as u8,
                Ok(WaitStatus::Signaled(_, signal, _)) => 128 + signal as u8,
                _ => u8::MAX,
            }))
        });
        launch.set_nonblocking(true)?;
        let launch = Mutex::new(Some(UnixStream::from_std(launch)?));
        Ok(Self { pid, launch, stop_signal: OnceCell::new(), exit_code, output: Output::new(output)? })
    }

    pub(super) async fn handle(self: Arc<Self>, open: io::Result<Open>, mut stream: Stream) {
        let reply = match open.cannot("understand the request; start the sandbox cold to upgrade its guest") {
            Ok(Open::Output) => {
                let _ = self.output.send(stream).await;
                return;
            }
            Ok(Open::Task) => {
                let supervisor = UnixStream::connect(SOCKET).await.cannot("reach the supervisor");
                return tunnel(stream, supervisor, TASK_LINGER).await;
            }
            Ok(Open::Tcp(port)) => return tunnel(stream, connect(port).await, TCP_LINGER).await,
            Ok(Open::Control(request)) => self.execute(request).await,
            Err(error) => Err(error),
        };
        let _ =
            protocol::write(&mut stream, &reply.unwrap_or_else(|error| Reply::Failed(error.into()))).await;
    }

    async fn execute(&self, request: Request) -> io::Result<Reply> {
        match request {
            Request::Start { spec, time } => return self.start(&spec, time).await,
            Request::Wait => {
                let code = self.wait().await?;
                let out_of_memory = code == 128 + SIGKILL as u8 && cgroup::ran_out_of_memory();
                spawn_blocking(sync).await?;
                return Ok(Reply::Exited { code, out_of_memory });
            }
            Request::ManyConnections => {}
            Request::Signal(number) => self.signal(number)?,
            Request::Sync => spawn_blocking(sync).await?,
            Request::Freeze => {
                cgroup::freeze().await?;
                spawn_blocking(sync).await?;
                return Ok(Reply::Frozen { output_bytes: self.output.total()? });
            }
            Request::Resume { time, identity } => self.resume(time, identity).await?,
            Request::PowerOff => {
                let _ = self.signal(SIGKILL as i32);
                let _ = tokio::time::timeout(KILL_DEADLINE, self.wait()).await;
                sync();
                // QEMU ends instead of rebooting. Unlike a power-off, this needs no ACPI.
                let Err(error) = reboot(RebootMode::RB_AUTOBOOT);
                return Err(error.into());
            }
        }
        Ok(Reply::Done)
    }

    async fn start(&self, spec: &Spec, time: SystemTime) -> io::Result<Reply> {
        let launch = self.launch.lock().await.take();
        let mut launch = launch.ok_or_else(|| io::Error::other("the sandbox was already started"))?;
        let _ = self.stop_signal.set(spec.stop_signal.unwrap_or(SIGTERM as i32));
        set_clock(time)?;
        identity::set(&spec.identity)?;
        network::prepare()?;
        network::configure(spec.identity.network.as_ref()).await.cannot("configure the network")?;
        protocol::write(&mut launch, spec).await.cannot("start the sandbox")?;
        match protocol::read(&mut launch, MAX_REPLY_BYTES).await {
            // The sandbox closes the socket without a reply once the workload runs.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(Reply::Done),
            reply => reply,
        }
    }

    async fn resume(&self, time: SystemTime, identity: Option<Box<Identity>>) -> io::Result<()> {
        set_clock(time)?;
        if let Some(identity) = identity {
            network::configure(identity.network.as_ref()).await.cannot("configure the network")?;
            let pid = self.pid;
            spawn_blocking(move || identity::replace(&identity, pid)).await??;
        }
        cgroup::thaw()
    }

    async fn wait(&self) -> io::Result<u8> {
        let mut exit_code = self.exit_code.clone();
        let code = *exit_code.wait_for(Option::is_some).await.map_err(io::Error::other)?;
        Ok(code.unwrap_or_default())
    }

    fn signal(&self, number: i32) -> io::Result<()> {
        let number = match self.stop_signal.get() {
            Some(stop_signal) if number == SIGTERM as i32 => *stop_signal,
            _ => number,
        };
        let Some((pid, signal)) = fork::ProcessId::new(self.pid).zip(fork::Signal::new(number)) else {
            return Err(io::Error::new(ErrorKind::InvalidInput, format!("{number} is not a signal")));
        };
        if self.exit_code.borrow().is_some() {
            return Ok(());
        }
        fork::signal_process(pid, signal).cannot(format_args!("send signal {number}"))
    }
}

fn set_clock(time: SystemTime) -> io::Result<()> {
    clock_settime(ClockId::CLOCK_REALTIME, unix_time::since_epoch(time).into()).cannot("set the clock")
}

async fn connect(port: u16) -> io::Result<TcpStream> {
    let to = |address: IpAddr| TcpStream::connect((address, port));
    let socket = match to(Ipv4Addr::LOCALHOST.into()).await {
        Ok(socket) => socket,
        Err(error) => to(Ipv6Addr::LOCALHOST.into()).await.or(Err(error))?,
    };
    socket.set_nodelay(true)?;
    Ok(socket)
}

async fn tunnel(mut stream: Stream, socket: io::Result<impl AsyncRead + AsyncWrite>, linger: Duration) {
    match socket {
        Ok(socket) => {
            if protocol::write(&mut stream, &Reply::Done).await.is_ok() {
                relay(stream, socket, Some(linger)).await;
            }
        }
        Err(error) => drop(protocol::write(&mut stream, &Reply::Failed(error.into())).await),
    }
}
