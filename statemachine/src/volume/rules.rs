//! Limits and validation for volumes.

use std::time::{Duration, UNIX_EPOCH};

use crate::values::ids::Timestamp;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;

/// Where a home is mounted.
pub const HOME_PATH: &str = "/home/agent";
/// The size of a volume for which none is given.
pub const DEFAULT_VOLUME_BYTES: u64 = 5 * GIB;
/// The smallest volume. Below this, the journal and inode tables leave almost no space.
pub const MIN_VOLUME_BYTES: u64 = 16 * MIB;
/// The largest volume. It bounds the manifest of a checkpoint.
pub const MAX_VOLUME_BYTES: u64 = 1024 * GIB;
/// The most disk space that an agent may declare. The sum over all agents stays below 2^64.
pub const MAX_DISK_BYTES: u64 = 1 << 47;
/// Named volumes in one sandbox.
pub const MAX_MOUNTS: usize = 8;
/// Volumes in a cluster, including homes and disks. Each takes about 1 KiB of memory on every replica.
pub const MAX_VOLUMES: usize = 200_000;
/// Snapshots in a cluster.
pub const MAX_VOLUME_SNAPSHOTS: usize = 20_000;
/// Volumes pinned to one agent. Its plan and inventory must each fit in one message.
pub const MAX_PINNED_VOLUMES: usize = 512;
/// Snapshots with ready clones. Every agent caches all of them.
pub const MAX_READY_SNAPSHOTS: usize = 64;
/// Ready clones of one snapshot on each agent.
pub const MAX_READY_CLONES: u32 = 32;
/// Broken pins that a volume remembers for salvage. The oldest is forgotten first.
pub const MAX_BROKEN_PINS: usize = 64;

const MAX_PATH_BYTES: usize = 1024;

/// A size that no volume may have. The message follows the name of a field.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("must be between {} and {}, is {}", format_size(MIN_VOLUME_BYTES), format_size(MAX_VOLUME_BYTES), format_size(*.0))]
pub(crate) struct SizeError(u64);

/// A path at which nothing may be mounted. The message follows the name of a field.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum PathError {
    #[error("must have at most {MAX_PATH_BYTES} bytes, has {0}")]
    TooLong(usize),
    #[error("{rule}, is {path:?}")]
    Invalid { rule: &'static str, path: String },
}

/// Returns the size rounded up to whole MiB.
pub(crate) fn check_size(bytes: u64) -> Result<u64, SizeError> {
    if !(MIN_VOLUME_BYTES..=MAX_VOLUME_BYTES).contains(&bytes) {
        return Err(SizeError(bytes));
    }
    Ok(bytes.next_multiple_of(MIB))
}

/// Returns a mount path without repeated or trailing slashes.
pub(crate) fn check_path(path: &str) -> Result<String, PathError> {
    if path.len() > MAX_PATH_BYTES {
        return Err(PathError::TooLong(path.len()));
    }
    let parts: Vec<&str> = path.split('/').filter(|part| !part.is_empty()).collect();
    let rule = match parts[..] {
        _ if !path.starts_with('/') => "must be an absolute path",
        _ if path.contains(char::is_control) => "must not contain control characters",
        _ if parts.iter().any(|part| matches!(*part, "." | "..")) => "must not contain \".\" or \"..\"",
        _ if parts.iter().any(|part| part.len() > 255) => "must not have a component of more than 255 bytes",
        [] => "must not be the root directory (a disk keeps the root file system)",
        ["proc" | "sys" | "dev", ..] => "must not be in /proc, /sys or /dev",
        _ => return Ok(format!("/{}", parts.join("/"))),
    };
    Err(PathError::Invalid { rule, path: path.to_owned() })
}

/// A size in the largest unit that divides it.
pub(crate) fn format_size(bytes: u64) -> String {
    let units = [(1024 * GIB, "TiB"), (GIB, "GiB"), (MIB, "MiB"), (1024, "KiB")];
    match units.into_iter().find(|(unit, _)| bytes > 0 && bytes.is_multiple_of(*unit)) {
        Some((unit, name)) => format!("{} {name}", bytes / unit),
        None => format!("{bytes} bytes"),
    }
}

/// A time in RFC 3339 form, to the second.
pub(crate) fn format_time(time: Timestamp) -> String {
    let since_epoch = Duration::from_nanos(u64::try_from(time.0).unwrap_or(0));
    humantime::format_rfc3339_seconds(UNIX_EPOCH + since_epoch).to_string()
}
