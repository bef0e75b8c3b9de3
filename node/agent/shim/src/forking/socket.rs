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
const MAX_FILES: usize = 16;
/// The largest encoded request, in bytes. Its content is under 1.1 MiB, and JSON may escape each byte with six.
const MAX_MESSAGE_BYTES: u32 = 8 * 1024 * 1024;

/// A message, and the open files that came with it.
pub struct Received<T> {
    pub message: T,
    pub files: Vec<OwnedFd>,
}

/// Sends a message with open files.
///
/// # Errors
/// If the other end is gone.
pub fn send(mut socket: &UnixStream, message: &impl Serialize, files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let json = serde_json::to_vec(message)?;
    let length = u32::try_from(json.len()).map_err(io::Error::other)?.to_le_bytes();
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FILES))];
    let mut attached = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !attached.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::ErrorKind::InvalidInput.into());
    }
    // Four bytes are sent atomically.
    sendmsg(socket, &[IoSlice::new(&length)], &mut attached, SendFlags::NOSIGNAL)?;
    socket.write_all(&json)
}

/// Receives a message that must have files. `None`: the peer is gone.
pub(crate) fn receive_with_files<T: DeserializeOwned>(
    socket: &UnixStream,
) -> io::Result<Option<Received<T>>> {
    match receive(socket)? {
        Some(Received { files, .. }) if files.is_empty() => {
            Err(io::Error::new(io::ErrorKind::InvalidData, "malformed request"))
        }
        received => Ok(received),
    }
}

/// Receives a message, and its files if it has any. `None`: the peer is gone.
pub fn receive<T: DeserializeOwned>(mut socket: &UnixStream) -> io::Result<Option<Received<T>>> {
    let mut length = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FILES))];
    let mut attached = RecvAncillaryBuffer::new(&mut space);
    let received = retry_on_intr(|| {
        recvmsg(socket, &mut [IoSliceMut::new(&mut length)], &mut attached, RecvFlags::CMSG_CLOEXEC)
    })?;
    let mut files = Vec::with_capacity(MAX_FILES);
    for message in attached.drain() {
        if let RecvAncillaryMessage::ScmRights(sent) = message {
            files.extend(sent);
        }
    }
    if received.bytes == 0 {
        return Ok(None);
    }
    let length = u32::from_le_bytes(length);
    if received.bytes != 4 || length > MAX_MESSAGE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "malformed request"));
    }
    let mut json = vec![0; length as usize];
    socket.read_exact(&mut json)?;
    Ok(Some(Received { message: serde_json::from_slice(&json)?, files }))
}

/// A close-on-exec duplicate of the socket on the stage's standard input.
pub(crate) fn given_socket() -> io::Result<UnixStream> {
    Ok(UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?))
}
