//! Encodes the responses of SFTP version 3.

use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

use bytes::BufMut;
use jiff::Timestamp;
use nix::errno::Errno;

use super::request::{EXTENSIONS, has};
use crate::user::Accounts;

const VERSION: u32 = 3;
/// `ls -l` shows the year instead of the time of an older file.
const HALF_A_YEAR_SECONDS: i64 = 183 * 24 * 3600;

#[derive(Clone, Copy)]
pub(super) enum Status {
    Ok = 0,
    EndOfFile = 1,
    NoSuchFile = 2,
    PermissionDenied = 3,
    Failure = 4,
    BadMessage = 5,
    Unsupported = 8,
}

pub(super) enum Response {
    Version,
    Status(Status, String),
    Handle([u8; 8]),
    Data(Vec<u8>),
    Path(OsString),
    Entries(Vec<(OsString, Metadata)>),
    Attributes(Metadata),
    /// The response of an extension.
    Numbers(Vec<u64>),
}

impl From<()> for Response {
    fn from((): ()) -> Self {
        Self::Status(Status::Ok, "Success".to_owned())
    }
}

impl From<io::Error> for Response {
    fn from(error: io::Error) -> Self {
        let status = match error.kind() {
            ErrorKind::NotFound | ErrorKind::NotADirectory => Status::NoSuchFile,
            ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem => Status::PermissionDenied,
            _ => Status::Failure,
        };
        let errno = error.raw_os_error().map(Errno::from_raw);
        Self::Status(status, errno.map_or_else(|| error.to_string(), |errno| errno.desc().to_owned()))
    }
}

impl Response {
    pub(super) fn end_of_file() -> Self {
        Self::Status(Status::EndOfFile, "End of file".to_owned())
    }

    /// The whole packet that responds to the request `id`.
    pub(super) fn encode(&self, id: u32, accounts: &Accounts) -> Vec<u8> {
        let (kind, id) = match self {
            Self::Version => (2, VERSION),
            Self::Status(..) => (101, id),
            Self::Handle(_) => (102, id),
            Self::Data(_) => (103, id),
            Self::Path(_) | Self::Entries(_) => (104, id),
            Self::Attributes(_) => (105, id),
            Self::Numbers(_) => (201, id),
        };
        let mut packet = vec![0, 0, 0, 0, kind];
        packet.put_u32(id);
        match self {
            Self::Version => {
                for (name, version) in EXTENSIONS {
                    put_string(&mut packet, name);
                    put_string(&mut packet, version);
                }
            }
            Self::Status(status, message) => {
                packet.put_u32(*status as u32);
                put_string(&mut packet, message);
                put_string(&mut packet, "en");
            }
            Self::Handle(handle) => put_string(&mut packet, handle),
            Self::Data(data) => put_string(&mut packet, data),
            Self::Path(path) => {
                packet.put_u32(1);
                put_string(&mut packet, path.as_bytes());
                put_string(&mut packet, path.as_bytes());
                // No attributes.
                packet.put_u32(0);
            }
            Self::Entries(entries) => {
                packet.put_u32(entries.len() as u32);
                for (name, metadata) in entries {
                    put_string(&mut packet, name.as_bytes());
                    put_string(&mut packet, long_name(name, metadata, accounts));
                    put_attributes(&mut packet, metadata);
                }
            }
            Self::Attributes(metadata) => put_attributes(&mut packet, metadata),
            Self::Numbers(numbers) => numbers.iter().for_each(|number| packet.put_u64(*number)),
        }
        let length = packet.len() as u32 - 4;
        packet[..4].copy_from_slice(&length.to_be_bytes());
        packet
    }
}

fn put_string(packet: &mut Vec<u8>, bytes: impl AsRef<[u8]>) {
    packet.put_u32(bytes.as_ref().len() as u32);
    packet.put_slice(bytes.as_ref());
}

fn put_attributes(packet: &mut Vec<u8>, metadata: &Metadata) {
    let seconds = |time: i64| time.clamp(0, u32::MAX.into()) as u32;
    packet.put_u32(has::SIZE | has::OWNER | has::MODE | has::TIMES);
    packet.put_u64(metadata.size());
    let accessed = seconds(metadata.atime());
    let modified = seconds(metadata.mtime());
    for number in [metadata.uid(), metadata.gid(), metadata.mode(), accessed, modified] {
        packet.put_u32(number);
    }
}

/// A line of `ls -l`, with the time in UTC. Clients print it as it is.
fn long_name(name: &OsStr, metadata: &Metadata, accounts: &Accounts) -> Vec<u8> {
    let name_or_id = |name: Option<&str>, id: u32| name.map_or_else(|| id.to_string(), str::to_owned);
    let user = name_or_id(accounts.user_name(metadata.uid()), metadata.uid());
    let group = name_or_id(accounts.group_name(metadata.gid()), metadata.gid());
    let modified = Timestamp::from_second(metadata.mtime()).unwrap_or_default();
    let is_recent = (0..HALF_A_YEAR_SECONDS).contains(&(Timestamp::now().as_second() - modified.as_second()));
    let time = modified.strftime(if is_recent { "%b %e %H:%M" } else { "%b %e  %Y" });
    let mode = mode_letters(metadata.mode());
    let links = metadata.nlink();
    let size = metadata.size();
    let line = format!("{mode} {links:>4} {user:<8.32} {group:<8.32} {size:>8} {time} ");
    [line.as_bytes(), name.as_bytes()].concat()
}

/// For example, `drwxrwxrwt`.
fn mode_letters(mode: u32) -> String {
    let mut letters = String::from(char::from(b"?pc?d?b?-?l?s???"[(mode as usize >> 12) & 0xf]));
    for (shift, special_bit, special) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        let allows = |bit: u32| (mode >> shift) & bit != 0;
        letters.push(if allows(4) { 'r' } else { '-' });
        letters.push(if allows(2) { 'w' } else { '-' });
        letters.push(match (allows(1), mode & special_bit != 0) {
            (true, true) => special,
            (false, true) => special.to_ascii_uppercase(),
            (true, false) => 'x',
            (false, false) => '-',
        });
    }
    letters
}
