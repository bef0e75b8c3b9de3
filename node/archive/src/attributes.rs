//! The owner, mode and modification time of an extracted file.

use std::io;

use tar::Header;

/// Who owns the extracted files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Owner {
    /// The user who extracts them.
    #[default]
    Current,
    /// This user and group.
    Fixed {
        /// The user id.
        uid: u32,
        /// The group id.
        gid: u32,
    },
    /// The numeric ids that the stream records.
    Recorded,
}

#[derive(Clone, Copy, Debug)]
#[cfg_attr(windows, expect(dead_code, reason = "files have no such owner there"))]
pub(crate) struct Ids {
    pub uid: u32,
    pub gid: u32,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Attributes {
    /// `None` leaves it unchanged.
    pub owner: Option<Ids>,
    pub mode: u32,
    /// In Unix seconds. `None` leaves it unchanged.
    pub modified: Option<i64>,
}

impl Attributes {
    /// Reads a header. Only the bits in `mode_mask` are kept.
    pub fn from_header(header: &Header, owner: Owner, mode_mask: u32) -> io::Result<Self> {
        let owner = match owner {
            Owner::Current => None,
            Owner::Fixed { uid, gid } => {
                Some(Ids { uid: checked_id(uid.into())?, gid: checked_id(gid.into())? })
            }
            Owner::Recorded => Some(Ids { uid: checked_id(header.uid()?)?, gid: checked_id(header.gid()?)? }),
        };
        let modified = header.mtime().ok().map(u64::cast_signed);
        Ok(Self { owner, mode: header.mode()? & mode_mask, modified })
    }

    /// For a directory that the stream needs but does not list.
    pub fn for_implied_directory(owner: Owner) -> Self {
        let owner = if let Owner::Fixed { uid, gid } = owner { Some(Ids { uid, gid }) } else { None };
        Self { owner, mode: 0o755, modified: None }
    }
}

/// The largest 32-bit id is reserved: it tells chown to change nothing.
fn checked_id(id: u64) -> io::Result<u32> {
    let valid = u32::try_from(id).ok().filter(|id| *id != u32::MAX);
    valid.ok_or_else(|| io::Error::other(format!("{id} is not a valid user or group id")))
}
