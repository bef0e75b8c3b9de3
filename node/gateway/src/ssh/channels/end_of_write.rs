//! Notices that a client can no longer write a session's output, as in `ssh HOST yes | head`.
//!
//! OpenSSH's client then sends the channel request `eow@openssh.com`. russh passes no unknown request to its handler: it
//! only logs the request's name, without the channel. The program's logger therefore hands that record to
//! [`intercept_log`], which runs inside the connection's future. The request is obeyed if only one session can have
//! sent it: a wrong guess would cut off another command's output. The cluster test `closed_pipes` fails if russh changes
//! the message.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use russh::ChannelId;
use russh::server::Session;
use tokio_util::sync::CancellationToken;

const UNKNOWN_REQUEST: &str = "unknown channel request ";
const END_OF_WRITE: &str = "eow@openssh.com";

tokio::task_local! {
    static CURRENT: Readers;
}

/// The sessions of one connection, each with a token that is cancelled when the client stops reading its output.
#[derive(Clone, Default)]
pub(in crate::ssh) struct Readers(Arc<Mutex<HashMap<ChannelId, CancellationToken>>>);

impl Readers {
    /// Adds a session. Earlier ones are forgotten only once russh has closed them, because it logs their requests until then.
    pub(in crate::ssh) fn add(&self, id: ChannelId, connection: &Session) -> CancellationToken {
        let mut sessions = self.0.lock();
        let is_open = |id: &ChannelId| connection.max_packet_size(id) > 0;
        sessions.retain(|id, _| is_open(id));
        let gone = CancellationToken::new();
        sessions.insert(id, gone.clone());
        gone
    }

    /// Runs the future of the connection.
    pub(in crate::ssh) fn watch<F: Future>(self, connection: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, connection)
    }

    fn end_of_write(&self) {
        let sessions = self.0.lock();
        let mut reading = sessions.values().filter(|gone| !gone.is_cancelled());
        if let Some(only) = reading.next()
            && reading.next().is_none()
        {
            only.cancel();
        }
    }
}

/// Returns true if `message` is russh's report of an unknown request.
pub(in crate::ssh) fn intercept_log(message: &str) -> bool {
    let Some(request) = message.strip_prefix(UNKNOWN_REQUEST) else { return false };
    let in_connection = CURRENT.try_with(|readers| {
        if request == END_OF_WRITE {
            readers.end_of_write();
        }
    });
    in_connection.is_ok()
}
