//! A server for SFTP version 3 (draft-ietf-secsh-filexfer-02) with OpenSSH's extensions, for images that have none.
//!
//! It runs in place of a session's program, as the session's user, and can do what that user's shell can do.

mod files;
mod request;
mod response;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{fstatvfs, statvfs};
use rustix::io::Errno;

use self::files::Directory;
use self::request::{Handle, Request};
use self::response::{Response, Status};
use crate::user::Accounts;

/// The largest packet, as in OpenSSH.
const MAX_PACKET_BYTES: usize = 256 * 1024;
/// The most data in one read or write. It leaves space for the packet's other fields.
const MAX_DATA_BYTES: usize = MAX_PACKET_BYTES - 1024;
/// How many files and directories one client can have open.
const MAX_HANDLES: usize = 512;
/// The type of the first packet. It has the client's version in place of a request id.
const INIT: u8 = 1;

/// Serves requests in order until the input ends. Relative paths start at the working directory.
pub(crate) fn serve(input: impl Read, mut output: impl Write, home: &Path) -> io::Result<()> {
    let mut input = BufReader::new(input);
    let mut server = Server { home, accounts: Accounts::load(), handles: BTreeMap::new(), last_handle: 0 };
    let mut packet = Vec::new();
    while !input.fill_buf()?.is_empty() {
        let mut header = [0; 4];
        input.read_exact(&mut header)?;
        let length = u32::from_be_bytes(header) as usize;
        if length > MAX_PACKET_BYTES {
            let reason = format!("a packet of {length} bytes exceeds the limit of {MAX_PACKET_BYTES}");
            return Err(io::Error::new(ErrorKind::InvalidData, reason));
        }
        packet.resize(length, 0);
        input.read_exact(&mut packet)?;
        let Some((&[kind, ref id @ ..], body)) = packet.split_first_chunk::<5>() else {
            return Err(io::Error::new(ErrorKind::InvalidData, "a packet has no request id"));
        };
        let response = match Request::decode(kind, body) {
            _ if kind == INIT => Response::Version,
            Some(request) => server.respond(request).unwrap_or_else(Response::from),
            None => Response::Status(Status::BadMessage, "The request is truncated".to_owned()),
        };
        output.write_all(&response.encode(u32::from_be_bytes(*id), &server.accounts))?;
    }
    Ok(())
}

enum OpenHandle {
    File(File),
    Directory(Directory),
}

struct Server<'a> {
    home: &'a Path,
    accounts: Accounts,
    handles: BTreeMap<Vec<u8>, OpenHandle>,
    last_handle: u64,
}

impl Server<'_> {
    /// An operation without a result converts to the status "Success".
    fn respond(&mut self, request: Request<'_>) -> io::Result<Response> {
        Ok(match request {
            Request::Open { path, flags, attributes } => {
                self.open(|| files::open(path, flags, attributes.mode).map(OpenHandle::File))?
            }
            Request::OpenDirectory(path) => self.open(|| Directory::open(path).map(OpenHandle::Directory))?,
            Request::Close(handle) => {
                self.handles.remove(handle).ok_or(Errno::BADF)?;
                ().into()
            }
            Request::Read { handle, offset, length } => {
                let data = files::read(self.file(handle)?, offset, MAX_DATA_BYTES.min(length as usize))?;
                if data.is_empty() && length > 0 { Response::end_of_file() } else { Response::Data(data) }
            }
            Request::Write { handle, offset, data } => self.file(handle)?.write_all_at(data, offset)?.into(),
            Request::ReadDirectory(handle) => {
                let Some(OpenHandle::Directory(directory)) = self.handles.get_mut(handle) else {
                    return Err(Errno::BADF.into());
                };
                let entries = directory.read()?;
                if entries.is_empty() { Response::end_of_file() } else { Response::Entries(entries) }
            }
            Request::Stat(path) => Response::Attributes(fs::metadata(path)?),
            Request::StatLink(path) => Response::Attributes(fs::symlink_metadata(path)?),
            Request::StatOpen(handle) => Response::Attributes(self.file(handle)?.metadata()?),
            Request::SetStat { path, attributes, follow_link } => {
                files::set_attributes(path, attributes, follow_link)?.into()
            }
            Request::SetStatOpen(handle, attributes) => {
                files::set_open_attributes(self.file(handle)?, attributes)?.into()
            }
            Request::Remove(path) => fs::remove_file(path)?.into(),
            Request::MakeDirectory(path, attributes) => {
                DirBuilder::new().mode(attributes.mode.unwrap_or(0o777)).create(path)?.into()
            }
            Request::RemoveDirectory(path) => fs::remove_dir(path)?.into(),
            Request::RealPath(path) => Response::Path(files::real_path(path)?.into()),
            Request::ExpandPath(path) => Response::Path(files::real_path(&self.expand(path)?)?.into()),
            Request::Rename { from, to, replace } => files::rename(from, to, replace)?.into(),
            Request::ReadLink(path) => Response::Path(fs::read_link(path)?.into()),
            Request::SymbolicLink { target, link } => symlink(target, link)?.into(),
            Request::HardLink { target, link } => fs::hard_link(target, link)?.into(),
            Request::StatFileSystem(path) => Response::Numbers(files::file_system_numbers(&statvfs(path)?)),
            Request::StatFileSystemOpen(handle) => {
                Response::Numbers(files::file_system_numbers(&fstatvfs(self.file(handle)?)?))
            }
            Request::Sync(handle) => self.file(handle)?.sync_all()?.into(),
            Request::Limits => {
                let limits = [MAX_PACKET_BYTES, MAX_DATA_BYTES, MAX_DATA_BYTES, MAX_HANDLES];
                Response::Numbers(limits.map(|limit| limit as u64).into())
            }
            Request::Unsupported => Response::Status(Status::Unsupported, "Operation unsupported".to_owned()),
        })
    }

    /// The limit is checked first, because opening a file may truncate it.
    fn open(&mut self, open: impl FnOnce() -> io::Result<OpenHandle>) -> io::Result<Response> {
        if self.handles.len() >= MAX_HANDLES {
            return Err(io::Error::other(format!("{MAX_HANDLES} files are already open; close one first")));
        }
        self.last_handle += 1;
        let handle = self.last_handle.to_be_bytes();
        self.handles.insert(handle.into(), open()?);
        Ok(Response::Handle(handle))
    }

    fn file(&self, handle: Handle<'_>) -> io::Result<&File> {
        match self.handles.get(handle) {
            Some(OpenHandle::File(file)) => Ok(file),
            _ => Err(Errno::BADF.into()),
        }
    }

    /// Replaces a leading `~` or `~USER`.
    fn expand(&self, path: &Path) -> io::Result<PathBuf> {
        let Some(rest) = path.as_os_str().as_bytes().strip_prefix(b"~") else { return Ok(path.to_owned()) };
        let (name, rest) = rest.split_at(rest.iter().position(|byte| *byte == b'/').unwrap_or(rest.len()));
        let mut expanded = if name.is_empty() {
            self.home.as_os_str().to_owned()
        } else {
            let user = self.accounts.find(&String::from_utf8_lossy(name));
            user.map_err(|reason| io::Error::new(ErrorKind::NotFound, reason))?.home.into()
        };
        expanded.push(OsStr::from_bytes(rest));
        Ok(expanded.into())
    }
}
