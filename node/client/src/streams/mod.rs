//! The long-lived streams that are not tasks: events, logs, backups, checks of volumes, and creates.

pub(crate) mod backup;
pub(crate) mod create_stream;
pub(crate) mod logs;
pub(crate) mod volume_results;
pub(crate) mod watch;
