//! The capabilities of a program, which are the only extended attribute that a build keeps.

use std::path::Path;

/// The attribute's name.
pub const CAPABILITIES: &str = "security.capability";
/// Its key in a PAX header.
pub const CAPABILITIES_RECORD: &str = "SCHILY.xattr.security.capability";

/// A program's capabilities in revision 2. Revision 3 adds the host id of the user namespace's root.
#[cfg(target_os = "linux")]
pub fn capabilities(path: &Path) -> Option<Vec<u8>> {
    const REVISION_2_BYTES: usize = 20;
    let mut value = [0_u8; 24];
    rustix::fs::lgetxattr(path, CAPABILITIES, &mut value[..]).ok()?;
    value[3] = 2;
    Some(value[..REVISION_2_BYTES].to_vec())
}

/// Only Linux has capabilities.
#[cfg(not(target_os = "linux"))]
pub fn capabilities(_: &Path) -> Option<Vec<u8>> {
    None
}
