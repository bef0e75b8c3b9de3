//! What a child of the server does.

use std::fs::File;
use std::os::unix::net::UnixStream;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;

use crate::config::Config;
use crate::connection::Connection;
use crate::{files, monitor, sockets, system};

pub(super) enum Job {
    Command(monitor::Start),
    /// Serves an attach to a finished process.
    Replay {
        process: v1::Process,
        output: Option<File>,
        output_bytes: u64,
        offset: Option<u64>,
    },
    Files(Task),
    Watcher(files::NewWatcher),
    Connection(v1::socket_task::Operation),
    Listener(sockets::NewListener),
}

impl Job {
    /// Serves the caller at `stream`. All descriptors of the server must be closed.
    pub(super) fn run(self, stream: UnixStream, config: &Config) {
        // Nothing here may write to the workload's log, or keep it open.
        let detached = system::null().and_then(|null| system::redirect([&null; 3]));
        if detached.and_then(|()| stream.set_nonblocking(false)).is_err() {
            return;
        }
        match self {
            Self::Command(start) => monitor::run(start, stream, config),
            Self::Replay { process, output, output_bytes, offset } => {
                system::set_oom_score_adj(config.task_oom_score());
                monitor::replay(process, output.as_ref(), output_bytes, offset, stream);
            }
            Self::Watcher(new) => {
                system::set_oom_score_adj(config.task_oom_score());
                files::serve_watcher(Connection::new(stream), new, config);
            }
            Self::Connection(operation) => {
                system::set_oom_score_adj(config.task_oom_score());
                sockets::connect(stream, &operation, config);
            }
            Self::Listener(new) => {
                system::set_oom_score_adj(config.task_oom_score());
                sockets::listen(stream, new, config);
            }
            Self::Files(task) => {
                system::set_oom_score_adj(config.task_oom_score());
                let mut connection = Connection::new(stream);
                if let Err(failure) = files::serve(&mut connection, task, config) {
                    let _ = connection.send_message(&failure.into());
                }
            }
        }
    }
}
