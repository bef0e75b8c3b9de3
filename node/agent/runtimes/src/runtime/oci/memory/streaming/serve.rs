//! Sends CRIU the files of a restore: pages from the image, and all others from a directory.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, OnceLock};
use std::thread;

use sandkeeper_agent_shim::container::restore::SOCKET;
use sandkeeper_vm::memory::ReadError;
use tokio::sync::OwnedSemaphorePermit;

use super::{Criu, Socket, enlarge};
use crate::runtime::oci::memory::image::{Pages, Place};

/// Serves one restore. Its threads end with CRIU, or when this is dropped before CRIU has connected.
pub(in crate::runtime::oci) struct Server {
    shared: Arc<Shared>,
    _permit: OwnedSemaphorePermit,
}

struct Shared {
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
        let shared = Arc::new(Shared { socket, first_error: OnceLock::new() });
        let server = Self { shared: Arc::clone(&shared), _permit: permit };
        let places = pages.places.clone();
        // Each restored process waits with at most one file here.
        let (requests, requested) = mpsc::channel();
        let for_pages = Arc::clone(&shared);
        thread::Builder::new().spawn(move || send_pages(pages, &requested, &for_pages))?;
        let dir = dir.to_owned();
        thread::Builder::new().spawn(move || {
            if let Err(error) = respond(&listener, &dir, &places, &requests, &shared) {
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

fn respond(
    listener: &UnixListener,
    dir: &Path,
    places: &HashMap<String, Place>,
    pages: &Sender<(Place, File)>,
    shared: &Arc<Shared>,
) -> io::Result<()> {
    let mut criu = Criu::accept(listener)?;
    while let Some(name) = criu.request()? {
        let place = places.get(&name);
        let path = dir.join(&name);
        let exists = place.is_some() || path.try_exists()?;
        if criu.reply(exists).is_none() || !exists {
            continue;
        }
        let Some(mut pipe) = criu.pipe()? else { break };
        if let Some(place) = place {
            if pages.send((*place, pipe)).is_err() {
                break;
            }
            continue;
        }
        // CRIU may ask for another file before it has read all of this one.
        let shared = Arc::clone(shared);
        thread::Builder::new().spawn(move || {
            match File::open(path).and_then(|mut file| io::copy(&mut file, &mut pipe)) {
                Err(error) if error.kind() != ErrorKind::BrokenPipe => shared.fail(error.into()),
                _ => {}
            }
        })?;
    }
    Ok(())
}

/// A process reads its pages without waiting for another, so one file at a time is enough.
fn send_pages(mut pages: Pages, requested: &Receiver<(Place, File)>, shared: &Shared) {
    for (place, mut pipe) in requested {
        enlarge(&pipe);
        // A write fails if CRIU needs no more of the file.
        if let Err(error) = pages.read(place, |part| pipe.write_all(part).is_ok()) {
            return shared.fail(error);
        }
    }
}
