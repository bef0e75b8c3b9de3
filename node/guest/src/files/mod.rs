//! File tasks.

use sandkeeper_proto::v1::TunnelFailureKind;
use sandkeeper_proto::v1::exec_task::Task;

use crate::config::Config;
use crate::connection::Connection;
use crate::message::Failure;

/// Serves a `File`, `ReadFiles` or `WriteFiles` task in a process of its own.
pub(crate) fn serve(_connection: &mut Connection, _task: Task, _config: &Config) -> Result<(), Failure> {
    Err(Failure::new(TunnelFailureKind::NotSupported, "this supervisor does not serve file tasks"))
}
