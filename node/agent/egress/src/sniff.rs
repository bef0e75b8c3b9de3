//! Recognizes the protocol of a connection from the sandbox's first bytes.

use std::io::{self, Cursor};
use std::time::Duration;

use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::timeout;

use crate::dial::Io;
use sandkeeper_egress_rules::Name;

/// How long a sandbox may take to show its protocol.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes that are read for that.
const MAX_BYTES: usize = 32 * 1024;
const MAX_METHOD_BYTES: usize = 128;
/// The first byte of a TLS handshake.
const HANDSHAKE: u8 = 0x16;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Tls {
        /// The server name, if there is a valid one.
        name: Option<Name>,
        /// The offers of ALPN.
        protocols: Vec<Vec<u8>>,
    },
    /// It begins like a request of HTTP/1.
    Http,
    Other,
}

pub(crate) struct Sniffed {
    pub protocol: Protocol,
    /// The whole stream, with the bytes that were read.
    pub stream: Box<dyn Io>,
}

/// Reads as much of a stream as it takes to recognize its protocol.
pub(crate) async fn sniff(mut stream: impl Io + 'static) -> io::Result<Sniffed> {
    let mut seen = Vec::with_capacity(2_048);
    let protocol =
        timeout(TIMEOUT, recognize(&mut stream, &mut seen)).await.unwrap_or(Ok(Protocol::Other))?;
    let (reader, writer) = tokio::io::split(stream);
    Ok(Sniffed { protocol, stream: Box::new(tokio::io::join(Cursor::new(seen).chain(reader), writer)) })
}

async fn recognize(stream: &mut (impl AsyncRead + Unpin), seen: &mut Vec<u8>) -> io::Result<Protocol> {
    let mut acceptor = Acceptor::default();
    while seen.len() < MAX_BYTES {
        let known = seen.len();
        if stream.read_buf(seen).await? == 0 {
            return if seen.is_empty() {
                Err(io::ErrorKind::UnexpectedEof.into())
            } else {
                Ok(Protocol::Other)
            };
        }
        if seen[0] != HANDSHAKE {
            match is_request(seen) {
                Some(true) => return Ok(Protocol::Http),
                Some(false) => break,
                None => continue,
            }
        }
        // The acceptor keeps what earlier rounds gave it, and may take only a part in one call.
        let mut unread = &seen[known..];
        while !unread.is_empty() {
            acceptor.read_tls(&mut unread)?;
            match acceptor.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let hello = accepted.client_hello();
                    let protocols = hello.alpn().into_iter().flatten().map(<[u8]>::to_vec).collect();
                    return Ok(Protocol::Tls {
                        name: hello.server_name().and_then(|name| name.parse().ok()),
                        protocols,
                    });
                }
                // A hello that rustls rejects counts as TLS without a name.
                Err(_) => return Ok(Protocol::Tls { name: None, protocols: Vec::new() }),
            }
        }
    }
    Ok(Protocol::Other)
}

/// Whether the bytes begin with a method and a space. `None`: more are needed.
fn is_request(seen: &[u8]) -> Option<bool> {
    let line = seen[..seen.len().min(MAX_METHOD_BYTES)].trim_ascii_start();
    let length = line.iter().take_while(|byte| byte.is_ascii_alphabetic() || b"-_".contains(byte)).count();
    match line.split_at(length) {
        // HTTP/2 without TLS begins with PRI.
        (method, [b' ', ..]) if method.iter().all(u8::is_ascii_uppercase) => Some(method != b"PRI"),
        // An unusual method needs a path, since other protocols begin with a word too.
        (_, [b' ', b'/' | b'*', ..]) => Some(true),
        (_, [] | [b' ']) if seen.len() < MAX_METHOD_BYTES => None,
        _ => Some(false),
    }
}

#[cfg(test)]
mod tests {
    use rustls::ClientConnection;
    use tokio::io::AsyncWriteExt;

    use super::*;

    fn hello() -> Vec<u8> {
        let config = crate::tls::client_config().unwrap();
        let mut hello = Vec::new();
        ClientConnection::new(config.into(), "A.test".try_into().unwrap())
            .unwrap()
            .write_tls(&mut hello)
            .unwrap();
        hello
    }

    #[tokio::test]
    async fn bytes_that_arrive_one_by_one_are_recognized_and_replayed() {
        for (bytes, expected) in [
            (hello(), Protocol::Tls { name: "a.test".parse().ok(), protocols: Vec::new() }),
            (b"GET / HTTP/1.1\r\n".to_vec(), Protocol::Http),
            (b"\r\nVERSION-CONTROL / HTTP/1.1\r\n".to_vec(), Protocol::Http),
            (b"get key\r\n".to_vec(), Protocol::Other),
            (b"SSH-2.0-OpenSSH\r\n".to_vec(), Protocol::Other),
        ] {
            let (mut client, server) = tokio::io::duplex(1);
            let sent = bytes.clone();
            tokio::spawn(async move { client.write_all(&sent).await });
            let Sniffed { protocol, mut stream } = sniff(server).await.unwrap();
            let mut replayed = Vec::new();
            stream.read_to_end(&mut replayed).await.unwrap();
            assert_eq!((protocol, replayed), (expected, bytes));
        }
    }

    #[test]
    fn fuzz_first_bytes() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let samples = [hello(), b"GET / HTTP/1.1\r\n".to_vec(), b"PRI * HTTP/2.0\r\n".to_vec()];
        test_fuzz::fuzz!("first bytes of connections", samples, |bytes: &[u8]| {
            let [whole, early, late] = [0, bytes.len().min(3), bytes.len() / 2].map(|at| {
                let (first, rest) = bytes.split_at(at);
                runtime.block_on(recognize(&mut first.chain(rest), &mut Vec::with_capacity(2_048))).ok()
            });
            assert_eq!([&early, &late], [&whole; 2]);
            matches!(whole, Some(Protocol::Http | Protocol::Tls { name: Some(_), .. }))
        });
    }
}
