//! The socket between the server and one monitor. Each packet is one protobuf message, with at most one descriptor.
//!
//! The server sends an `AttachTask` with the caller's connection. The monitor sends a [`Report`]. The server closes the
//! socket after the last report, so a monitor that reads to the end misses no caller.
//!
//! A watcher has such a socket too. The server sends it a `WatcherRef` with the connection of each poll.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use prost::Message;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use sandkeeper_proto::v1;

/// More than the largest packet, which is a report with a truncated command.
const MAX_PACKET_BYTES: usize = 4096;

/// The state of a process. It is sent when the process starts, when it exits, and when its output has ended.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Report {
    #[prost(message, required, tag = "1")]
    pub(crate) process: v1::Process,
    /// Set in the last report: how many bytes of output the process has written. The report's descriptor, if any, is a
    /// file with the end of that output.
    #[prost(uint64, optional, tag = "2")]
    pub(crate) output_bytes: Option<u64>,
    /// The process group, if the process was not started as a leader.
    #[prost(int32, optional, tag = "3")]
    pub(crate) group: Option<i32>,
}

pub(crate) enum Received<M> {
    Message(M, Option<OwnedFd>),
    Nothing,
    Closed,
}

/// One end of the socket. It never blocks.
pub(crate) struct Control(OwnedFd);

impl Control {
    pub(crate) fn pair() -> io::Result<(Self, Self)> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let (one, other) = socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        Ok((Self(one), Self(other)))
    }

    /// `message` must not be empty, which would read as the end of the socket.
    pub(crate) fn send(&self, message: &impl Message, fd: Option<BorrowedFd<'_>>) -> io::Result<()> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if fd.is_some() {
            ancillary.push(SendAncillaryMessage::ScmRights(fd.as_slice()));
        }
        sendmsg(&self.0, &[IoSlice::new(&message.encode_to_vec())], &mut ancillary, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// The descriptor is lost if this process has too many open files.
    pub(crate) fn receive<M: Message + Default>(&self) -> Received<M> {
        let mut packet = [0; MAX_PACKET_BYTES];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let received =
            recvmsg(&self.0, &mut [IoSliceMut::new(&mut packet)], &mut ancillary, RecvFlags::CMSG_CLOEXEC);
        let length = match received {
            Ok(received) if received.bytes > 0 => received.bytes,
            Err(Errno::AGAIN | Errno::INTR | Errno::NOMEM) => return Received::Nothing,
            Ok(_) | Err(_) => return Received::Closed,
        };
        let fd = ancillary.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut fds) => fds.next(),
            _ => None,
        });
        M::decode(&packet[..length]).map_or(Received::Closed, |message| Received::Message(message, fd))
    }
}

impl AsFd for Control {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}
