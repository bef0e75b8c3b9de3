//! Receives the packets that the packet filter logs, with the protocol of `linux/netfilter/nfnetlink_log.h`.

use std::io::{self, Read as _};
use std::os::fd::OwnedFd;

use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};
use socket2::Socket;

/// The group to which the packet filter logs the SYNs of sandboxes.
pub const SYN_LOG_GROUP: u16 = 1;
/// This holds any message about a packet.
pub(crate) const MESSAGE_BYTES: usize = 1_024;

/// The longest headers of IPv4 and TCP.
const COPIED_BYTES: u8 = 120;
const QUEUE_BYTES: usize = 4 << 20;
/// The lengths of `nlmsghdr` and `nfgenmsg`.
const HEADER_BYTES: usize = 20;

const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST_ACK: u16 = 5;
const NFULNL_MSG_PACKET: u16 = 0x400;
const NFULNL_MSG_CONFIG: u16 = 0x401;
const NFULNL_CFG_CMD_BIND: u8 = 1;
const NFULNL_COPY_PACKET: u8 = 2;
const NFULA_CFG_CMD: u16 = 1;
const NFULA_CFG_MODE: u16 = 2;
const NFULA_CFG_QTHRESH: u16 = 5;
const NFULA_PAYLOAD: u16 = 9;

/// A socket that gets one datagram for each packet of [`SYN_LOG_GROUP`]. `None`: the kernel cannot log packets.
pub(crate) fn subscribe() -> io::Result<Option<OwnedFd>> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let mut socket =
        Socket::from(socket_with(AddressFamily::NETLINK, SocketType::RAW, flags, Some(netlink::NETFILTER))?);
    // Only the host's root may exceed `net.core.rmem_max`.
    if set_socket_recv_buffer_size_force(&socket, QUEUE_BYTES).is_err() {
        socket.set_recv_buffer_size(QUEUE_BYTES)?;
    }
    let settings = [
        attribute(NFULA_CFG_CMD, &[NFULNL_CFG_CMD_BIND]),
        attribute(NFULA_CFG_MODE, &[0, 0, 0, COPIED_BYTES, NFULNL_COPY_PACKET, 0]),
        attribute(NFULA_CFG_QTHRESH, &1_u32.to_be_bytes()),
    ]
    .concat();
    let request = [
        &((HEADER_BYTES + settings.len()) as u32).to_ne_bytes()[..],
        &NFULNL_MSG_CONFIG.to_ne_bytes(),
        &NLM_F_REQUEST_ACK.to_ne_bytes(),
        &[0; 10],
        &SYN_LOG_GROUP.to_be_bytes(),
        &settings,
    ];
    socket.send(&request.concat())?;
    // The acknowledgement is already queued, perhaps behind packets.
    let mut message = [0; MESSAGE_BYTES];
    loop {
        let length = socket.read(&mut message)?;
        if length >= HEADER_BYTES && number(&message, 4) == Some(NLMSG_ERROR) {
            break;
        }
    }
    let code = -i32::from_ne_bytes([message[16], message[17], message[18], message[19]]);
    match io::Error::from_raw_os_error(code) {
        _ if code == 0 => Ok(Some(socket.into())),
        error if error.kind() == io::ErrorKind::InvalidInput => Ok(None),
        error => Err(error),
    }
}

/// The packet in a datagram.
pub(crate) fn packet(message: &[u8]) -> Option<&[u8]> {
    let mut rest = message.get(HEADER_BYTES..).filter(|_| number(message, 4) == Some(NFULNL_MSG_PACKET))?;
    loop {
        let length = usize::from(number(rest, 0)?);
        let value = rest.get(4..length)?;
        if number(rest, 2)? == NFULA_PAYLOAD {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut bytes = [&(4 + value.len() as u16).to_ne_bytes()[..], &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

fn number(bytes: &[u8], at: usize) -> Option<u16> {
    bytes.get(at..)?.first_chunk().copied().map(u16::from_ne_bytes)
}
