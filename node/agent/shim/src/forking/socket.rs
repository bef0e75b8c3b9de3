//! Sends requests with open files to other processes of this program, over Unix sockets.

use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The most files in a request: the streams and control groups of a job's run.
const FILES: usize = 16;
/// The largest encoded request, in bytes. Its content is under 1.1 MiB, and JSON may escape each byte with six.
const MAX_ORDER: u32 = 8 * 1024 * 1024;

/// Sends a message with open files.
///
/// # Errors
/// If the other end is gone.
pub fn send(mut socket: &UnixStream, order: &impl Serialize, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let order = serde_json::to_vec(order)?;
    let length = u32::try_from(order.len()).map_err(io::Error::other)?.to_le_bytes();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES))];
    let mut attached = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !attached.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // Four bytes are sent atomically.
    sendmsg(socket, &[IoSlice::new(&length)], &mut attached, SendFlags::NOSIGNAL)?;
    socket.write_all(&order)
}

/// Receives a request and its files. `None`: the peer is gone.
pub(super) fn receive<T: DeserializeOwned>(socket: &UnixStream) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
    match receive_any(socket)? {
        Some((_, files)) if files.is_empty() => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "malformed request"))
        }
        received => Ok(received),
    }
}

/// Like [`receive`], for a message that may have no files.
pub fn receive_any<T: DeserializeOwned>(mut socket: &UnixStream) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
    let mut length = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        recvmsg(socket, &mut [IoSliceMut::new(&mut length)], &mut attached, RecvFlags::CMSG_CLOEXEC)
    })?;
    let mut files = Vec::with_capacity(FILES);
    for message in attached.drain() {
        if let RecvAncillaryMessage::ScmRights(sent) = message {
            files.extend(sent);
        }
    }
    if received.bytes == 0 {
        return Ok(None);
    }
    let length = u32::from_le_bytes(length);
    if received.bytes != 4 || length > MAX_ORDER {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "malformed request"));
    }
    let mut order = vec![0; length as usize];
    socket.read_exact(&mut order)?;
    Ok(Some((serde_json::from_slice(&order)?, files)))
}

/// A close-on-exec duplicate of the socket on the stage's standard input.
pub(super) fn given_socket() -> io::Result<UnixStream> {
    Ok(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?))
}
