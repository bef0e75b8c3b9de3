//! Sends CRIU the files of a restore: pages from the image, and all others from a directory.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::thread;

use sandkeeper_agent_shim::container::restore::SOCKET;
use sandkeeper_vm::memory::ReadError;
use tokio::sync::OwnedSemaphorePermit;

use super::{Criu, Socket, enlarge};
use crate::runtime::oci::memory::image::Pages;

/// Serves one restore. Its threads end with CRIU, or when this is dropped before CRIU has connected.
pub(in crate::runtime::oci) struct Server {
    shared: Arc<Shared>,
    _permit: OwnedSemaphorePermit,
}

struct Shared {
    dir: PathBuf,
    pages: Pages,
    socket: Socket,
    first_error: OnceLock<ReadError>,
}

impl Shared {
    /// Call it before a pipe is closed early. CRIU may take that for the end of the file, but its hook needs the socket.
    fn fail(&self, error: ReadError) {
        let _ = self.first_error.set(error);
        self.socket.close();
    }
}

impl Server {
    pub(in crate::runtime::oci::memory) fn start(
        dir: &Path,
        pages: Pages,
        permit: OwnedSemaphorePermit,
    ) -> io::Result<Self> {
        let (socket, listener) = Socket::bind(dir, SOCKET)?;
        let shared = Arc::new(Shared { dir: dir.to_owned(), pages, socket, first_error: OnceLock::new() });
        let server = Self { shared: Arc::clone(&shared), _permit: permit };
        thread::Builder::new().spawn(move || {
            if let Err(error) = respond(&listener, &shared) {
                shared.fail(error.into());
            }
        })?;
        Ok(server)
    }

    /// Why CRIU has not received its files.
    pub(in crate::runtime::oci::memory) fn error(&self) -> Option<&ReadError> {
        self.shared.first_error.get()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.shared.socket.close();
    }
}

fn respond(listener: &UnixListener, shared: &Arc<Shared>) -> io::Result<()> {
    let mut criu = Criu::accept(listener)?;
    while let Some(name) = criu.request()? {
        let exists = shared.pages.contains(&name) || shared.dir.join(&name).try_exists()?;
        if criu.reply(exists).is_none() || !exists {
            continue;
        }
        let Some(mut pipe) = criu.pipe()? else { break };
        // CRIU may need another file before it reads this one. Each of its processes has only a few open.
        let shared = Arc::clone(shared);
        thread::Builder::new().spawn(move || match send(&shared, &name, &mut pipe) {
            // CRIU needs no more of the file.
            Err(ReadError::Io(error)) if error.kind() == ErrorKind::BrokenPipe => {}
            Err(error) => shared.fail(error),
            Ok(()) => {}
        })?;
    }
    Ok(())
}

fn send(shared: &Shared, name: &str, pipe: &mut File) -> Result<(), ReadError> {
    if shared.pages.contains(name) {
        enlarge(pipe);
        return shared.pages.read(name, |part| pipe.write_all(part));
    }
    io::copy(&mut File::open(shared.dir.join(name))?, pipe)?;
    Ok(())
}
