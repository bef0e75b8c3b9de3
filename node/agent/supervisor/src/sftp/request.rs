//! Decodes the requests of SFTP version 3 and of OpenSSH's extensions. Paths are bytes, so they need not be UTF-8.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use crate::rootfs::home_owner::Owner;

/// The extensions that [`Request::decode`] knows, with their versions.
pub(super) const EXTENSIONS: [(&str, &str); 8] = [
    ("posix-rename@openssh.com", "1"),
    ("statvfs@openssh.com", "2"),
    ("fstatvfs@openssh.com", "2"),
    ("hardlink@openssh.com", "1"),
    ("fsync@openssh.com", "1"),
    ("lsetstat@openssh.com", "1"),
    ("limits@openssh.com", "1"),
    ("expand-path@openssh.com", "1"),
];

/// The flags that mark which attributes are present.
pub(super) mod has {
    pub(in crate::sftp) const SIZE: u32 = 1;
    pub(in crate::sftp) const OWNER: u32 = 2;
    pub(in crate::sftp) const MODE: u32 = 4;
    pub(in crate::sftp) const TIMES: u32 = 8;
}

/// The attributes that a client wants to set.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Attributes {
    pub(super) size: Option<u64>,
    pub(super) owner: Option<Owner>,
    pub(super) mode: Option<u32>,
    pub(super) times: Option<Times>,
}

/// In Unix seconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub(super) accessed: u32,
    pub(super) modified: u32,
}

pub(super) type Handle<'a> = &'a [u8];

#[derive(Clone, Copy, Debug)]
pub(super) enum Request<'a> {
    Open { path: &'a Path, flags: u32, attributes: Attributes },
    Close(Handle<'a>),
    Read { handle: Handle<'a>, offset: u64, length: u32 },
    Write { handle: Handle<'a>, offset: u64, data: &'a [u8] },
    Stat(&'a Path),
    StatLink(&'a Path),
    StatOpen(Handle<'a>),
    SetStat { path: &'a Path, attributes: Attributes, follow_link: bool },
    SetStatOpen(Handle<'a>, Attributes),
    OpenDirectory(&'a Path),
    ReadDirectory(Handle<'a>),
    Remove(&'a Path),
    MakeDirectory(&'a Path, Attributes),
    RemoveDirectory(&'a Path),
    RealPath(&'a Path),
    ExpandPath(&'a Path),
    Rename { from: &'a Path, to: &'a Path, replace: bool },
    ReadLink(&'a Path),
    SymbolicLink { target: &'a Path, link: &'a Path },
    HardLink { target: &'a Path, link: &'a Path },
    StatFileSystem(&'a Path),
    StatFileSystemOpen(Handle<'a>),
    Sync(Handle<'a>),
    Limits,
    Unsupported,
}

impl<'a> Request<'a> {
    /// Decodes what follows a packet's type and request id. Returns `None` if it is truncated.
    pub(super) fn decode(kind: u8, body: &'a [u8]) -> Option<Self> {
        let mut body = Fields(body);
        Some(match kind {
            3 => Self::Open { path: body.path()?, flags: body.u32()?, attributes: body.attributes()? },
            4 => Self::Close(body.bytes()?),
            5 => Self::Read { handle: body.bytes()?, offset: body.u64()?, length: body.u32()? },
            6 => Self::Write { handle: body.bytes()?, offset: body.u64()?, data: body.bytes()? },
            7 => Self::StatLink(body.path()?),
            8 => Self::StatOpen(body.bytes()?),
            9 => Self::SetStat { path: body.path()?, attributes: body.attributes()?, follow_link: true },
            10 => Self::SetStatOpen(body.bytes()?, body.attributes()?),
            11 => Self::OpenDirectory(body.path()?),
            12 => Self::ReadDirectory(body.bytes()?),
            13 => Self::Remove(body.path()?),
            14 => Self::MakeDirectory(body.path()?, body.attributes()?),
            15 => Self::RemoveDirectory(body.path()?),
            16 => Self::RealPath(body.path()?),
            17 => Self::Stat(body.path()?),
            18 => Self::Rename { from: body.path()?, to: body.path()?, replace: false },
            19 => Self::ReadLink(body.path()?),
            // OpenSSH reverses the order of the specification, and other clients follow it.
            20 => Self::SymbolicLink { target: body.path()?, link: body.path()? },
            200 => match body.bytes()? {
                b"posix-rename@openssh.com" => {
                    Self::Rename { from: body.path()?, to: body.path()?, replace: true }
                }
                b"statvfs@openssh.com" => Self::StatFileSystem(body.path()?),
                b"fstatvfs@openssh.com" => Self::StatFileSystemOpen(body.bytes()?),
                b"hardlink@openssh.com" => Self::HardLink { target: body.path()?, link: body.path()? },
                b"fsync@openssh.com" => Self::Sync(body.bytes()?),
                b"lsetstat@openssh.com" => {
                    Self::SetStat { path: body.path()?, attributes: body.attributes()?, follow_link: false }
                }
                b"limits@openssh.com" => Self::Limits,
                b"expand-path@openssh.com" => Self::ExpandPath(body.path()?),
                _ => Self::Unsupported,
            },
            _ => Self::Unsupported,
        })
    }
}

/// The fields of a packet that have not been read yet.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(self.0.split_off(..4)?.try_into().ok()?))
    }

    fn u64(&mut self) -> Option<u64> {
        Some(u64::from_be_bytes(self.0.split_off(..8)?.try_into().ok()?))
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.u32()? as usize;
        self.0.split_off(..length)
    }

    fn path(&mut self) -> Option<&'a Path> {
        Some(Path::new(OsStr::from_bytes(self.bytes()?)))
    }

    /// Attributes are always the last field, so extended ones can stay unread.
    fn attributes(&mut self) -> Option<Attributes> {
        let flags = self.u32()?;
        Some(Attributes {
            size: if flags & has::SIZE == 0 { None } else { Some(self.u64()?) },
            owner: if flags & has::OWNER == 0 {
                None
            } else {
                Some(Owner { uid: self.u32()?, gid: self.u32()? })
            },
            mode: if flags & has::MODE == 0 { None } else { Some(self.u32()? & 0o7777) },
            times: if flags & has::TIMES == 0 {
                None
            } else {
                Some(Times { accessed: self.u32()?, modified: self.u32()? })
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_sftp_requests() {
        let open = b"\x03\0\0\0\x01a\0\0\0\x1a\0\0\0\x04\0\0\x01\xa4".to_vec();
        let sync = b"\xc8\0\0\0\x11fsync@openssh.com\0\0\0\x01h".to_vec();
        test_fuzz::fuzz!("sftp requests", vec![open, sync], |bytes: &[u8]| {
            bytes.split_first().is_some_and(|(kind, body)| Request::decode(*kind, body).is_some())
        });
    }
}
