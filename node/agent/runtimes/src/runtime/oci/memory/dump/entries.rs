//! Reads and edits CRIU's files. Each has a header, and then protobuf messages behind their lengths.
//!
//! Our message types declare only some fields of those in CRIU's `images/*.proto`. An edit appends to the original message,
//! so all other fields are kept: in protobuf, the last value of a field counts.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use prost::Message;

/// The file with a [`FileEntry`] for everything that is open or mapped.
pub(super) const FILES: &str = "files.img";
const HEADER_BYTES: usize = 8;

/// The content of one file.
pub(super) struct Entries {
    path: PathBuf,
    header: Vec<u8>,
    pub(super) messages: Vec<Vec<u8>>,
}

impl Entries {
    /// CRIU does not create a file that would have no entries.
    pub(super) fn read(dir: &Path, name: &str) -> io::Result<Self> {
        let path = dir.join(name);
        let bytes = if path.try_exists()? { fs::read(&path)? } else { Vec::new() };
        let (header, mut rest) = bytes.split_at_checked(HEADER_BYTES).unwrap_or_default();
        let mut messages = Vec::new();
        while let Some((length, after)) = rest.split_first_chunk() {
            let length = u32::from_le_bytes(*length) as usize;
            let (message, after) = after.split_at_checked(length).ok_or(ErrorKind::UnexpectedEof)?;
            messages.push(message.to_vec());
            rest = after;
        }
        Ok(Self { path, header: header.to_vec(), messages })
    }

    pub(super) fn decode<M: Message + Default>(&self) -> io::Result<Vec<M>> {
        self.messages.iter().map(|message| Ok(M::decode(message.as_slice())?)).collect()
    }

    /// Overrides scalar fields of an entry.
    pub(super) fn update(&mut self, index: usize, fields: &impl Message) {
        self.messages[index].extend(fields.encode_to_vec());
    }

    pub(super) fn write(self) -> io::Result<()> {
        let mut bytes = self.header;
        for message in self.messages {
            bytes.extend((message.len() as u32).to_le_bytes());
            bytes.extend(message);
        }
        if bytes.is_empty() { Ok(()) } else { fs::write(self.path, bytes) }
    }
}

/// CRIU's `file_entry`. It has the one optional field that belongs to its kind.
#[derive(Message)]
pub(super) struct FileEntry {
    #[prost(uint32, required, tag = "1")]
    pub(super) kind: u32,
    #[prost(uint32, required, tag = "2")]
    pub(super) id: u32,
    #[prost(message, tag = "3")]
    pub(super) regular: Option<RegularFile>,
    #[prost(message, tag = "13")]
    pub(super) inotify: Option<Inotify>,
    #[prost(message, tag = "16")]
    pub(super) socket: Option<UnixSocket>,
    /// An encoded `tty_file_entry`.
    #[prost(bytes = "vec", optional, tag = "19")]
    pub(super) terminal: Option<Vec<u8>>,
}

/// CRIU's `reg_file_entry`: anything that is opened by its path.
#[derive(Message)]
pub(super) struct RegularFile {
    #[prost(bytes = "vec", tag = "6")]
    pub(super) path: Vec<u8>,
}

/// CRIU's `inotify_file_entry`.
#[derive(Message)]
pub(super) struct Inotify {
    #[prost(message, repeated, tag = "5")]
    pub(super) watches: Vec<Watch>,
}

/// CRIU's `inotify_wd_entry`.
#[derive(Message)]
pub(super) struct Watch {
    #[prost(message, required, tag = "7")]
    pub(super) file: FileHandle,
}

/// CRIU's `fh_entry`.
#[derive(Message)]
pub(super) struct FileHandle {
    #[prost(bytes = "vec", tag = "4")]
    pub(super) path: Vec<u8>,
}

/// CRIU's `unix_sk_entry`.
#[derive(Message)]
pub(super) struct UnixSocket {
    #[prost(uint64, tag = "2")]
    pub(super) inode: u64,
    #[prost(uint32, tag = "4")]
    pub(super) state: u32,
    #[prost(uint64, tag = "8")]
    pub(super) peer: u64,
    #[prost(bytes = "vec", tag = "11")]
    pub(super) address: Vec<u8>,
    /// Where a relative address starts.
    #[prost(bytes = "vec", tag = "14")]
    pub(super) directory: Vec<u8>,
    #[prost(bool, tag = "15")]
    pub(super) deleted: bool,
}
