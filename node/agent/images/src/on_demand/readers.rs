//! Serves the shims of containers, which ask for the contents that their programs open. The shim's module `on_demand` has
//! the protocol. Only root can reach the socket.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_agent_base::metrics::{ON_DEMAND, Outcome, Timer};
use sandkeeper_agent_shim::container::on_demand::{Hello, Request, Response};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, sleep_until};

use super::loader::{Attachment, Loader, Loaders, Subject};
use crate::ImageName;
use crate::store::local::ContentName;

/// How often a shim hears that its downloads are going on.
const KEEPALIVE: Duration = Duration::from_secs(10);
/// The pause after a failed accept, such as for lack of file descriptors.
const ERROR_PAUSE: Duration = Duration::from_millis(100);
/// The most paths of a report, which is the control nodes' limit.
const MAX_REPORTED: usize = 4_096;
/// A container is reported this long after a read that the hints lacked. A control node takes reports only until it is gone.
const REPORT_DELAY: Duration = Duration::from_millis(500);

/// The connected shims, by sandbox id.
#[derive(Default)]
pub(super) struct Readers(Mutex<HashMap<String, Arc<Container>>>);

struct Container {
    loader: Attachment,
    awaited_files: AtomicU64,
}

/// Replaces the socket of an earlier agent.
pub(super) async fn listen(socket: PathBuf) -> io::Result<UnixListener> {
    let listener = blocking(move || {
        let (directory, name) = socket.parent().zip(socket.file_name()).ok_or(ErrorKind::InvalidInput)?;
        // The descriptor gives the socket a path that is short enough.
        let directory = File::open(directory)?;
        let path = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
        // If this fails for a file that exists, so does the next call.
        let _ = fs::remove_file(&path);
        let listener = std::os::unix::net::UnixListener::bind(&path)?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        listener.set_nonblocking(true).map(|()| listener)
    });
    UnixListener::from_std(listener.await?)
}

impl Readers {
    pub(super) async fn serve(self: Arc<Self>, listener: UnixListener, loaders: Arc<Loaders>) {
        loop {
            match listener.accept().await {
                Ok((socket, _)) => {
                    let served = Arc::clone(&self).serve_shim(socket, Arc::clone(&loaders));
                    loaders.shared.spawn(async move {
                        if let Err(error) = served.await
                            && !matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
                        {
                            tracing::warn!(%error, "cannot serve the files of a container's image");
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection of a shim; retrying");
                    sleep(ERROR_PAUSE).await;
                }
            }
        }
    }

    /// `None`: the sandbox's shim is not connected.
    pub(super) async fn stats(&self, sandbox_id: &str) -> Option<v1::ImageStats> {
        let container = self.0.lock().get(sandbox_id).cloned()?;
        let stats = container.loader.0.stats().await;
        Some(v1::ImageStats { awaited_files: container.awaited_files.load(Relaxed), ..stats })
    }

    async fn serve_shim(self: Arc<Self>, socket: UnixStream, loaders: Arc<Loaders>) -> io::Result<()> {
        let (requests, responses) = socket.into_split();
        let mut requests = BufReader::new(requests).lines();
        let Some(hello) = requests.next_line().await? else { return Ok(()) };
        let Hello { sandbox_id, namespace, image, top_layer } = serde_json::from_str(&hello)?;
        let image = ImageName::parse(&image).map_err(io::Error::other)?;
        let subject = Subject { namespace: namespace.into(), image, top: top_layer };
        let loader = loaders.open(subject).await.map_err(io::Error::other)?;
        let container = Arc::new(Container { loader: loader.attach(), awaited_files: AtomicU64::new(0) });
        self.0.lock().insert(sandbox_id.clone(), Arc::clone(&container));
        let mut connection = Connection::new(Arc::clone(&container), responses);
        let mut keepalive = interval(KEEPALIVE);
        let result = loop {
            let step = tokio::select! {
                line = requests.next_line() => match line {
                    Ok(Some(line)) => serde_json::from_str(&line).map(|request| connection.handle(&request)).map_err(Into::into),
                    end => break end.map(drop),
                },
                Some(done) = connection.fetches.join_next() => match done {
                    Ok(name) => connection.finish(name).await,
                    Err(panic) => Err(io::Error::other(panic)),
                },
                _ = keepalive.tick(), if !connection.awaited.is_empty() => connection.send(&Response::Working).await,
                () = sleep_until(connection.reads.due.unwrap_or_else(Instant::now)), if connection.reads.due.is_some() => {
                    connection.report(&loaders);
                    Ok(())
                }
            };
            if step.is_err() {
                break step;
            }
        };
        connection.report(&loaders);
        // The next generation's shim may have connected already.
        self.0.lock().retain(|id, own| *id != sandbox_id || !Arc::ptr_eq(own, &container));
        result
    }
}

/// The paths that a container has read, in order.
#[derive(Default)]
struct Reads {
    paths: Vec<u32>,
    seen: HashSet<u32>,
    /// How many of them the last report had.
    reported: usize,
    /// When the next report is due.
    due: Option<Instant>,
}

struct Connection {
    container: Arc<Container>,
    responses: OwnedWriteHalf,
    /// The image's files bound these.
    awaited: HashSet<ContentName>,
    fetches: JoinSet<ContentName>,
    reads: Reads,
}

impl Drop for Connection {
    fn drop(&mut self) {
        ON_DEMAND.waiting.dec_by(self.awaited.len() as u64);
    }
}

impl Connection {
    fn new(container: Arc<Container>, responses: OwnedWriteHalf) -> Self {
        Self {
            container,
            responses,
            awaited: HashSet::new(),
            fetches: JoinSet::new(),
            reads: Reads::default(),
        }
    }

    fn loader(&self) -> &Arc<Loader> {
        &self.container.loader.0
    }

    fn handle(&mut self, request: &Request) {
        let (Request::Read(text) | Request::Fetch(text)) = request;
        // Placeholders have no other names.
        let Some(name) = ContentName::parse(text) else { return };
        self.note_read(name);
        if matches!(request, Request::Fetch(_)) && self.awaited.insert(name) {
            ON_DEMAND.waiting.inc();
            self.container.awaited_files.fetch_add(1, Relaxed);
            let loader = Arc::clone(self.loader());
            let timer = Timer::wait_for_file();
            self.fetches.spawn(Box::pin(async move {
                timer.finish(if loader.fetch(name).await.is_ok() { Outcome::Ok } else { Outcome::Failed });
                name
            }));
        }
    }

    fn note_read(&mut self, name: ContentName) {
        let Some(path) = self.loader().path_of(name).filter(|_| self.reads.paths.len() < MAX_REPORTED) else {
            return;
        };
        if self.reads.seen.insert(path) {
            self.reads.paths.push(path);
            if !self.loader().is_hinted(path) {
                // Reports become rarer as they grow.
                let delay = REPORT_DELAY * (1 + self.reads.reported / 256) as u32;
                self.reads.due.get_or_insert_with(|| Instant::now() + delay);
            }
        }
    }

    /// Sends a report in the background, if one is due or pending.
    fn report(&mut self, loaders: &Loaders) {
        if self.reads.due.take().is_some() {
            self.reads.reported = self.reads.paths.len();
            let loader = Arc::clone(self.loader());
            let paths = self.reads.paths.clone();
            loaders.shared.spawn(async move { loader.report(&paths).await });
        }
    }

    async fn finish(&mut self, name: ContentName) -> io::Result<()> {
        self.awaited.remove(&name);
        ON_DEMAND.waiting.dec();
        self.container.awaited_files.fetch_sub(1, Relaxed);
        self.send(&Response::Done(name.to_string())).await
    }

    async fn send(&mut self, response: &Response) -> io::Result<()> {
        let mut line = serde_json::to_vec(response)?;
        line.push(b'\n');
        self.responses.write_all(&line).await
    }
}
