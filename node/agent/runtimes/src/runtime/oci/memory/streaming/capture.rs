//! Receives the files of a dump: pages go into the image, and all others into a directory.

use std::fs::File;
use std::io;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::mpsc::{self, SyncSender};
use std::thread::{self, Scope};

use super::{Criu, Socket, enlarge};
use crate::runtime::oci::memory::image::{NewImage, has_pages};

const SOCKET: &str = "streamer-capture.sock";
/// The smallest size of a page.
const PAGE_BYTES: usize = 4096;
/// The instructions with which CRIU makes a process call the kernel: on x86-64, on 32-bit x86, and on ARM64.
const INJECTED: [[u8; 8]; 3] = [
    [0x0f, 0x05, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc],
    [0xcd, 0x80, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc, 0xcc],
    [0x01, 0x00, 0x00, 0xd4, 0x00, 0x00, 0x20, 0xd4],
];

/// Whether the image has the pages as they were.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::runtime::oci::memory) enum Captured {
    Exactly,
    /// A page begins with [`INJECTED`] instructions. A pipe refers to the pages of a process instead of copying them, and
    /// CRIU does not wait for its reader. For a moment after it has sent them, it patches the start of the program's code.
    MaybePatched,
}

/// Receives files while `dump` runs CRIU in `dir`.
pub(in crate::runtime::oci::memory) fn capture(
    dir: &Path,
    image: &mut NewImage,
    dump: impl FnOnce() -> io::Result<()>,
) -> io::Result<Captured> {
    let (socket, listener) = Socket::bind(dir, SOCKET)?;
    // CRIU writes one file of pages at a time.
    let (pages, queued) = mpsc::sync_channel::<(String, File)>(0);
    let first_error = OnceLock::new();
    let fail = |error| drop(first_error.set(error));
    let mut captured = Captured::Exactly;
    let mut inspect = |part: &[u8]| {
        if part.chunks(PAGE_BYTES).any(|page| INJECTED.iter().any(|code| page.starts_with(code))) {
            captured = Captured::MaybePatched;
        }
    };
    let dumped = thread::scope(|scope| {
        // It must be dropped before the threads are joined.
        let _socket = socket;
        thread::Builder::new().spawn_scoped(scope, || {
            let add = |(name, pipe): (String, File)| image.add(&name, pipe, &mut inspect);
            queued.into_iter().try_for_each(add).unwrap_or_else(&fail);
        })?;
        thread::Builder::new().spawn_scoped(scope, || {
            receive(scope, listener, dir, pages, &fail).unwrap_or_else(&fail);
        })?;
        dump()
    });
    // A failure here closes the pipes, which makes CRIU fail too.
    first_error.into_inner().map_or(dumped, Err).map(|()| captured)
}

#[expect(clippy::needless_pass_by_value, reason = "CRIU and the reader of pages must notice a return")]
fn receive<'scope>(
    scope: &'scope Scope<'scope, '_>,
    listener: UnixListener,
    dir: &Path,
    pages: SyncSender<(String, File)>,
    fail: &'scope (impl Fn(io::Error) + Sync),
) -> io::Result<()> {
    let mut criu = Criu::accept(&listener)?;
    while let Some(name) = criu.request()?
        && let Some(mut pipe) = criu.pipe()?
    {
        if has_pages(&name) {
            enlarge(&pipe);
            if pages.send((name, pipe)).is_err() {
                break;
            }
        } else {
            // CRIU keeps a few dozen of these open, and writes them in any order.
            let mut file = File::create(dir.join(name))?;
            thread::Builder::new()
                .spawn_scoped(scope, move || io::copy(&mut pipe, &mut file).map_or_else(fail, drop))?;
        }
    }
    Ok(())
}
