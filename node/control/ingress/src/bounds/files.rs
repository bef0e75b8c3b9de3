//! Keeps connections from taking the file descriptors that the log needs.
//!
//! A node stops if it cannot open a log file, and too many clients would stop every node at once.

use std::future::ready;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Once;

use futures::{Stream, TryStreamExt};
use nix::sys::resource::{Resource, getrlimit};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// The lowest open file limit that leaves enough for clients and agents.
pub const LEAST_FILES: RawFd = 2 * Reserve::API.0;

/// How many descriptors of a reserve may hold connections that only get an error.
const EXCESS_FILES: RawFd = 24;

/// How many files this process may have open.
pub fn open_files() -> io::Result<RawFd> {
    let (most, _) = getrlimit(Resource::RLIMIT_NOFILE)?;
    Ok(RawFd::try_from(most).unwrap_or(RawFd::MAX))
}

/// A number of connections: one in `parts` of the open file limit, but no more than `most`.
pub fn share_of_files(parts: usize, most: usize) -> usize {
    open_files().map_or(most, |files| most.min(files as usize / parts))
}

/// How many file descriptors a port leaves free. Health checks and peers still connect when clients no longer can.
#[derive(Clone, Copy, Debug)]
pub struct Reserve(RawFd);

/// The sockets that a listener accepts.
pub struct Incoming<S> {
    pub admitted: S,
    /// A few of the sockets that do not fit, so that their clients can get an error.
    pub excess: ReceiverStream<io::Result<TcpStream>>,
}

impl Reserve {
    pub const API: Self = Self(256);
    pub const HTTP: Self = Self(224);
    pub const PEER: Self = Self(192);

    /// The sockets that `listener` accepts and that fit. The others are closed.
    pub fn incoming(self, listener: TcpListener) -> impl Stream<Item = io::Result<TcpStream>> {
        sandkeeper_transport::incoming(listener).try_filter(move |socket| ready(self.admits(socket)))
    }

    /// Like [`Self::incoming`], but also yields a few of the sockets that do not fit.
    pub fn incoming_and_excess(
        self,
        listener: TcpListener,
    ) -> Incoming<impl Stream<Item = io::Result<TcpStream>>> {
        let (excess, receiver) = mpsc::channel(EXCESS_FILES as usize);
        let admitted = Self(self.0 - EXCESS_FILES).incoming(listener).try_filter_map(move |socket| {
            if self.admits(&socket) {
                return ready(Ok(Some(socket)));
            }
            let _ = excess.try_send(Ok(socket));
            ready(Ok(None))
        });
        Incoming { admitted, excess: ReceiverStream::new(receiver) }
    }

    /// Whether a new connection may stay open. A new socket gets the lowest free number.
    pub fn admits(self, socket: &TcpStream) -> bool {
        let Ok(open_files) = open_files() else { return true };
        let fits = socket.as_raw_fd() < open_files - self.0;
        if !fits {
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| {
                tracing::warn!(
                    open_files,
                    "refusing connections: this node has reached its open file limit (ulimit -n, or LimitNOFILE in \
                     its systemd unit); this is logged only once"
                );
            });
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_leave_files_for_the_log() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        assert!(Reserve::API.admits(&socket));
        let free = open_files().unwrap() - socket.as_raw_fd() - 1;
        assert!(Reserve(free).admits(&socket));
        assert!(!Reserve(free + 1).admits(&socket));
    }
}
