//! The sandbox's side of `cp`. It reports errors as a command does, on stderr and with exit code 1.

use std::error::Error as _;
use std::io::{self, BufWriter};
use std::path::Path;

use rustix::process::{getegid, geteuid};
use sandkeeper_archive::{ArchiveError, Owner, PackOptions, Place, UnpackOptions, pack_with, unpack_with};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;

use super::streams::{CHUNK_BYTES, Stdin, Stdout};
use crate::connection::Connection;
use crate::user::User;

pub(super) fn read(connection: &mut Connection, path: &Path, allow_changes: bool) -> io::Result<i32> {
    let mut options = PackOptions::default();
    options.allow_changes = allow_changes;
    let packed = pack_with(path, BufWriter::with_capacity(CHUNK_BYTES, Stdout(connection)), &options);
    exit_code(connection, packed)
}

/// Writes with the supervisor's privileges, and makes `user` own the new files.
pub(super) fn write(
    connection: &mut Connection,
    path: &Path,
    task: &v1::WriteFiles,
    user: Option<&User>,
) -> io::Result<i32> {
    let mut options = UnpackOptions::default();
    options.follow_links = true;
    options.keep_setuid = task.keep_owners;
    options.owner = match user {
        _ if task.keep_owners => Owner::Recorded,
        Some(&User { uid, gid, .. }) if (uid, gid) != (geteuid().as_raw(), getegid().as_raw()) => {
            Owner::Fixed { uid, gid }
        }
        _ => Owner::Current,
    };
    let place = if task.into_directory { Place::Into(path) } else { Place::At(path) };
    let unpacked = unpack_with(Stdin::new(connection), place, &options);
    exit_code(connection, unpacked)
}

fn exit_code(connection: &mut Connection, result: Result<(), ArchiveError>) -> io::Result<i32> {
    let Err(error) = result else { return Ok(0) };
    let cause = error.source().map_or_default(ToString::to_string);
    let mut message = format!("{error}: {cause}\n");
    message.truncate(message.floor_char_boundary(CHUNK_BYTES));
    connection.send(Output::Stderr(message.into()))?;
    Ok(1)
}
