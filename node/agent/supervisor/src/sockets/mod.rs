//! Socket tasks: connections to the sandbox's own sockets, and listeners whose connections go to a caller.
//!
//! Each runs in a process of its own as the sandbox's user, so the kernel applies that user's permissions. A listener's
//! process also relays all of its connections.

mod address;
mod error;
mod listener;
mod relay;

use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use sandkeeper_proto::v1::socket_task::Operation;

use self::address::Bound;
use self::relay::Relay;
use crate::config::Config;
use crate::connection::Connection;
use crate::control::Control;
use crate::files::Paths;
use crate::message::Failure;
use crate::peer::Peer;
use crate::system;

/// A listener that the server has admitted.
pub(crate) struct NewListener {
    pub(crate) id: String,
    pub(crate) operation: Operation,
    /// The server passes on the callers that accept a connection through this socket.
    pub(crate) control: Control,
}

/// Connects, and relays until both directions are closed. It changes the user of the calling process.
pub(crate) fn connect(caller: UnixStream, operation: &Operation, config: &Config) {
    let connected = assume_user(config).and_then(|()| match operation {
        Operation::ConnectHost(target) => address::connect_host(target),
        Operation::ConnectPath(path) => address::connect_path(&from_home(path, config)),
        _ => Err(Failure::not_supported()),
    });
    let mut relay = match connected {
        Ok(socket) => Relay::new(Peer::new(caller), socket),
        Err(failure) => return refuse(caller, failure),
    };
    while relay.advance() {
        system::wait(&mut relay.poll_fds().collect::<Vec<_>>(), None);
    }
}

/// Listens until the caller is gone, and relays connections until they end. It changes the user of the calling process.
pub(crate) fn listen(caller: UnixStream, new: NewListener, config: &Config) {
    let NewListener { id, operation, control } = new;
    let bound = assume_user(config).and_then(|()| match &operation {
        Operation::ListenPort(port) => Bound::port(*port),
        Operation::ListenPath(path) => Bound::path(&from_home(path, config)),
        // A read-only root may leave only the others.
        Operation::ListenTemporary(_) => {
            Bound::temporary(&id, &["/tmp".into(), "/dev/shm".into(), from_home("", config)])
        }
        _ => Err(Failure::not_supported()),
    });
    match bound {
        Ok(bound) => listener::run(Peer::new(caller), id, bound, control),
        Err(failure) => {
            // The server must not count this listener once its caller knows of the failure.
            drop(control);
            refuse(caller, failure);
        }
    }
}

fn assume_user(config: &Config) -> Result<(), Failure> {
    let assumed = config.user.as_ref().map_or(Ok(()), crate::user::User::assume);
    assumed.map_err(|error| Failure::cannot_start("cannot switch to the sandbox's user", error))
}

fn from_home(path: &str, config: &Config) -> PathBuf {
    Paths::new(config, config.user.as_ref()).absolute("~").join(path.strip_prefix("~/").unwrap_or(path))
}

fn refuse(caller: UnixStream, failure: Failure) {
    // The caller may be gone.
    let _ = Connection::new(caller).send_message(&failure.into());
}
