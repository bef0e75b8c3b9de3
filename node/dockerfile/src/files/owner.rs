//! The owner of a file.

use serde::Serialize;

/// A user id and a group id. Cache keys have it as a pair.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(into = "[u32; 2]")]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

impl Owner {
    pub const ROOT: Self = Self { uid: 0, gid: 0 };
}

impl From<Owner> for [u32; 2] {
    fn from(Owner { uid, gid }: Owner) -> Self {
        [uid, gid]
    }
}
