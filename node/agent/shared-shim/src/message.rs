//! The messages between an agent and a shared shim: two lengths, a JSON header, a protobuf body, and open files.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};

use bytes::{Buf, BufMut, Bytes};
use prost::Message;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::UnixStream;

const MAX_FILES: usize = 4;
/// The largest message is the state of a proxy, with the logs of all its sandboxes.
const MAX_BYTES: usize = 1 << 30;

/// The sender's copies of `files` are closed.
pub async fn send(
    socket: &mut UnixStream,
    header: &impl Serialize,
    body: &impl Message,
    files: Vec<OwnedFd>,
) -> io::Result<()> {
    let header = serde_json::to_vec(header)?;
    let mut bytes = Vec::new();
    bytes.put_u32(header.len() as u32);
    bytes.put_u32(body.encoded_len() as u32);
    bytes.extend(header);
    body.encode(&mut bytes)?;
    write(socket, &bytes, files).await
}

/// The parts of a message.
pub struct Received<H, B> {
    pub header: H,
    pub body: B,
    pub files: Vec<OwnedFd>,
}

/// Reads exactly one message.
pub async fn read<H: DeserializeOwned, B: Message + Default>(
    socket: &mut UnixStream,
) -> io::Result<Received<H, B>> {
    let Received { header, body, files } = read_encoded(socket).await?;
    Ok(Received { header: serde_json::from_slice(&header)?, body: B::decode(body)?, files })
}

async fn write(socket: &mut UnixStream, bytes: &[u8], files: Vec<OwnedFd>) -> io::Result<()> {
    let first = || {
        let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FILES))];
        let mut attached = SendAncillaryBuffer::new(&mut space);
        if !files.is_empty() && !attached.push(SendAncillaryMessage::ScmRights(&files)) {
            return Err(ErrorKind::InvalidInput.into());
        }
        Ok(sendmsg(&*socket, &[IoSlice::new(bytes)], &mut attached, SendFlags::NOSIGNAL)?)
    };
    // The files travel with the first bytes. The socket may take only a part of the message.
    let sent = socket.async_io(Interest::WRITABLE, first).await?;
    socket.write_all(&bytes[sent..]).await
}

async fn read_encoded(socket: &mut UnixStream) -> io::Result<Received<Bytes, Bytes>> {
    let mut lengths = [0; 8];
    let mut files = Vec::new();
    let first = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FILES))];
        let mut attached = RecvAncillaryBuffer::new(&mut space);
        let received =
            recvmsg(&*socket, &mut [IoSliceMut::new(&mut lengths)], &mut attached, RecvFlags::CMSG_CLOEXEC)?;
        for message in attached.drain() {
            if let RecvAncillaryMessage::ScmRights(sent) = message {
                files.extend(sent);
            }
        }
        Ok(received.bytes)
    };
    let received = socket.async_io(Interest::READABLE, first).await?;
    socket.read_exact(&mut lengths[received..]).await?;
    let mut lengths = &lengths[..];
    let header = lengths.get_u32() as usize;
    let body = lengths.get_u32() as usize;
    if header + body > MAX_BYTES {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut bytes = vec![0; header + body];
    socket.read_exact(&mut bytes).await?;
    let mut bytes = Bytes::from(bytes);
    let header = bytes.split_to(header);
    Ok(Received { header, body: bytes, files })
}
