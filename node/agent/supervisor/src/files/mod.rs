//! File tasks. Each one runs in a process of its own, with blocking I/O.
//!
//! The sandbox's root directory confines every path. Only the magic links of `/proc` could lead outside it, so `paths`
//! resolves links as text instead of letting the kernel follow them, and the process holds no descriptor except its
//! sockets.

mod attributes;
mod change;
mod copy;
mod error;
mod events;
mod info;
mod paths;
mod read;
mod streams;
#[cfg(test)]
mod tests;
mod watch;
mod write;

use rustix::fs::Mode;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

use self::error::cannot;
use self::events::{WATCHER_LIFETIME, Watcher};
pub(crate) use self::paths::Paths;
use crate::config::Config;
use crate::connection::Connection;
use crate::control::Control;
use crate::message::{self, Failure};
use crate::user::User;

/// Serves a `File`, `ReadFiles` or `WriteFiles` task. It may change the user of the calling process.
pub(crate) fn serve(connection: &mut Connection, task: Task, config: &Config) -> Result<(), Failure> {
    rustix::process::umask(Mode::WGRP | Mode::WOTH);
    let resolve = |name: &str| config.resolve_user(name);
    let exit_code = match task {
        Task::File(v1::FileOperation { path, user, privileged, operation: Some(operation) }) => {
            let user = resolve(&user)?;
            assume(user.as_ref(), privileged)?;
            // A write reports its start once it has a file, so that a caller with slow input learns of errors at once.
            if !matches!(operation, Operation::Write(_)) {
                connection.send(message::started(None, 0))?;
            }
            operate(connection, &Paths::new(config, user.as_ref()), &path, operation)?;
            0
        }
        Task::ReadFiles(task) => {
            let user = resolve(&task.user)?;
            assume(user.as_ref().filter(|_| !task.user.is_empty()), false)?;
            connection.send(message::started(None, 0))?;
            copy::read(
                connection,
                &Paths::new(config, user.as_ref()).absolute(&task.path),
                task.allow_changes,
            )?
        }
        Task::WriteFiles(task) => {
            let user = resolve(&task.user)?;
            connection.send(message::started(None, 0))?;
            let path = Paths::new(config, user.as_ref()).absolute(&task.path);
            copy::write(connection, &path, &task, user.as_ref())?
        }
        _ => return Err(not_supported()),
    };
    Ok(connection.send(message::exited(exit_code))?)
}

/// A `CreateWatcher` operation that the server has admitted.
pub(crate) struct NewWatcher {
    pub(crate) id: String,
    pub(crate) path: String,
    pub(crate) user: String,
    pub(crate) privileged: bool,
    pub(crate) options: v1::WatchOperation,
    /// The server passes on the connections of polls through this socket.
    pub(crate) control: Control,
}

/// Starts a watcher, and serves its polls until it is removed or expires. It changes the user of the calling process.
pub(crate) fn serve_watcher(mut connection: Connection, new: NewWatcher, config: &Config) {
    let NewWatcher { id, path, user, privileged, options, control } = new;
    let open = || -> Result<Watcher, Failure> {
        let user = config.resolve_user(&user)?;
        assume(user.as_ref(), privileged)?;
        connection.send(message::started(None, 0))?;
        let path = Paths::new(config, user.as_ref()).absolute(&path);
        let watcher = Watcher::open(&mut connection, id, &path, options, watch::MAX_DIRECTORIES)
            .map_err(|error| cannot(&format!("watch {}", path.display()), &error))?;
        connection.send(message::exited(0))?;
        Ok(watcher)
    };
    match open() {
        Ok(watcher) => {
            drop(connection);
            watcher.run(&control, WATCHER_LIFETIME);
        }
        Err(failure) => {
            // The server must not count this watcher once its caller knows of the failure.
            drop(control);
            let _ = connection.send_message(&failure.into());
        }
    }
}

fn not_supported() -> Failure {
    let reason = "this sandbox does not support the file operation; restart it on a newer agent";
    Failure::new(TunnelFailureKind::NotSupported, reason)
}

fn assume(user: Option<&User>, privileged: bool) -> Result<(), Failure> {
    let Some(user) = user else { return Ok(()) };
    let assumed = if privileged { user.assume_with_capabilities() } else { user.assume() };
    assumed.map_err(|error| Failure::cannot_start(format!("cannot become user {}", user.uid), error))
}

fn operate(
    connection: &mut Connection,
    paths: &Paths,
    path: &str,
    operation: Operation,
) -> Result<(), Failure> {
    let path = paths.absolute(path);
    let (action, done) = match operation {
        Operation::Read(options) => ("read", read::read(connection, &path, options)),
        Operation::Write(options) => {
            let mut upload = write::Upload::new(connection);
            let further = options.further_paths.iter().map(|path| paths.absolute(path));
            return [path].into_iter().chain(further).try_for_each(|path| {
                let written = write::write(&mut upload, &path, &options);
                written.map_err(|error| cannot(&format!("write {}", path.display()), &error))
            });
        }
        Operation::Stat(options) => ("access", info::stat(connection, &path, options.follow_links)),
        Operation::List(options) => ("list", read::list(connection, &path, options.depth, read::MAX_ENTRIES)),
        Operation::Remove(options) => ("remove", change::remove(&path, options.recursive)),
        Operation::MakeDirectory(options) => ("create", change::make_directory(connection, &path, options)),
        Operation::Watch(options) => {
            ("watch", events::stream(connection, &path, options, watch::MAX_DIRECTORIES))
        }
        // The server handles these.
        Operation::CreateWatcher(_) | Operation::PollWatcher(_) | Operation::RemoveWatcher(_) => {
            return Err(not_supported());
        }
        Operation::Move(options) => {
            let to = paths.absolute(&options.destination);
            let moved = change::rename(connection, &path, &to, options.parents);
            return moved
                .map_err(|error| cannot(&format!("move {} to {}", path.display(), to.display()), &error));
        }
    };
    done.map_err(|error| cannot(&format!("{action} {}", path.display()), &error))
}
