//! The limit on a sandbox's command while a cluster has older nodes.

use crate::rejection::Rejection;
use crate::spec::shared_spec::SharedSpec;
use crate::version::LARGE_COMMANDS_SINCE;

/// The limit before [`LARGE_COMMANDS_SINCE`]. Older nodes cannot fit larger records in a snapshot chunk.
const MAX_OLD_ARG_BYTES: usize = 64 * 1024;

/// Checks that every node of a cluster of this version can store the command of `spec`.
pub(in crate::decide) fn check_command_version(spec: &SharedSpec, version: u32) -> Result<(), Rejection> {
    let bytes = || spec.command.iter().chain(&spec.args).map(|arg| arg.len() + 1).sum::<usize>();
    if version >= LARGE_COMMANDS_SINCE || bytes() <= MAX_OLD_ARG_BYTES {
        return Ok(());
    }
    Err(Rejection::FailedPrecondition(format!(
        "a sandbox's command of more than {MAX_OLD_ARG_BYTES} bytes needs cluster version {LARGE_COMMANDS_SINCE}, and \
         the cluster has version {version}; upgrade all control nodes"
    )))
}
