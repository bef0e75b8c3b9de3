//! CRIU's `--stream`, with which it writes or reads each of its files through a pipe. Everything here blocks.
//!
//! CRIU connects to a socket in its directory. For each file it sends the name, and then an end of a new pipe. In a restore,
//! it waits in between to hear whether the file exists. Messages are protobuf, behind their lengths.

mod capture;
mod serve;

use std::fs::{self, File};
use std::io::{self, ErrorKind, IoSliceMut, Read as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::AsFd as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};

use prost::Message;
use rustix::io::{Errno, retry_on_intr};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

pub(super) use self::capture::{Captured, capture};
pub(in crate::runtime::oci) use self::serve::Server;
use crate::runtime::supervisor::{connect, path_of};

/// A request has only the name of a file.
const MAX_REQUEST_BYTES: usize = 8 * 1024;
/// The capacity of a pipe for pages.
const PIPE_BYTES: usize = 1 << 20;

#[derive(Message)]
struct Request {
    #[prost(string, required, tag = "1")]
    filename: String,
}

#[derive(Message)]
struct Reply {
    #[prost(bool, required, tag = "1")]
    exists: bool,
}

/// The file of a listening socket. Dropping it removes the file.
struct Socket {
    dir: File,
    name: &'static str,
}

impl Socket {
    fn bind(dir: &Path, name: &'static str) -> io::Result<(Self, UnixListener)> {
        let socket = Self { dir: File::open(dir)?, name };
        let listener = UnixListener::bind(socket.path())?;
        Ok((socket, listener))
    }

    fn path(&self) -> PathBuf {
        path_of(self.dir.as_fd()).join(self.name)
    }

    /// Ends a wait for a CRIU that has never connected, and keeps any other from connecting.
    fn close(&self) {
        // Both fail if it is closed already.
        let _ = connect(self.path());
        let _ = fs::remove_file(self.path());
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.close();
    }
}

/// The connection of CRIU. Its methods return `None` once CRIU has gone, whose own result says why.
struct Criu(UnixStream);

impl Criu {
    fn accept(listener: &UnixListener) -> io::Result<Self> {
        Ok(Self(listener.accept()?.0))
    }

    /// The name of the next file.
    fn request(&mut self) -> io::Result<Option<String>> {
        let mut length = [0; 4];
        if self.0.read_exact(&mut length).is_err() {
            return Ok(None);
        }
        let mut message = [0; MAX_REQUEST_BYTES];
        let message = message.get_mut(..u32::from_ne_bytes(length) as usize).ok_or(ErrorKind::InvalidData)?;
        if self.0.read_exact(message).is_err() {
            return Ok(None);
        }
        let Request { filename } = Request::decode(&*message)?;
        if filename.contains('/') {
            return Err(io::Error::other(format!(
                "CRIU has named a file outside its directory: {filename:?}"
            )));
        }
        Ok(Some(filename))
    }

    fn reply(&mut self, exists: bool) -> Option<()> {
        let reply = Reply { exists }.encode_to_vec();
        self.0.write_all(&[&(reply.len() as u32).to_ne_bytes()[..], &reply].concat()).ok()
    }

    /// The pipe of the file that was requested.
    fn pipe(&self) -> io::Result<Option<File>> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        let receive =
            || recvmsg(&self.0, &mut [IoSliceMut::new(&mut [0])], &mut attached, RecvFlags::CMSG_CLOEXEC);
        match retry_on_intr(receive).map(|received| received.bytes) {
            Ok(0) | Err(Errno::CONNRESET) => return Ok(None),
            received => received?,
        };
        let pipe = attached.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        });
        let missing =
            || io::Error::other("a pipe of CRIU did not arrive; the open file limit may be reached");
        Ok(Some(pipe.ok_or_else(missing)?.into()))
    }
}

fn enlarge(pipe: &File) {
    // The default size is only slower.
    let _ = rustix::pipe::fcntl_setpipe_size(pipe, PIPE_BYTES);
}
