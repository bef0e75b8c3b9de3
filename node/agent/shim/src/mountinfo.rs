//! Reads this process's mount table byte for byte, for callers that must see every mount under its real path.
//!
//! The parser of `procfs` serves where only control groups are looked up. It leaves the escapes in paths, and fails if
//! any path is not UTF-8.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::path::PathBuf;
use std::{fs, io};

/// One line of the table.
pub(crate) struct Mount {
    pub(crate) point: PathBuf,
    /// The options of this mount, separated by commas. They do not include those of its file system.
    options: Vec<u8>,
}

impl Mount {
    pub(crate) fn has_option(&self, name: &str) -> bool {
        self.options.split(|byte| *byte == b',').any(|option| option == name.as_bytes())
    }
}

/// The mounts, in the kernel's order.
pub(crate) fn read() -> io::Result<Vec<Mount>> {
    Ok(parse(&fs::read("/proc/self/mountinfo")?))
}

/// Each line begins with `ID PARENT DEVICE ROOT POINT OPTIONS`.
fn parse(table: &[u8]) -> Vec<Mount> {
    let parse_line = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ');
        let point = unescape(fields.nth(4)?);
        let options = fields.next()?.to_vec();
        Some(Mount { point, options })
    };
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut path = parts.next().unwrap_or_default().to_vec();
    for (digits, rest) in parts.filter_map(|part| part.split_at_checked(3)) {
        path.push(digits.iter().fold(0, |byte, digit| (byte << 3) | (digit & 7)));
        path.extend(rest);
    }
    OsString::from_vec(path).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_unescaped() {
        let table =
            b"1 0 8:1 / / rw - ext4 /dev/sda1 rw\n2 1 7:0 / /my\\040data/a\\134b rw - ext4 /dev/loop0 rw\n";
        let mounts = parse(table);
        assert!(mounts.iter().all(|mount| mount.has_option("rw") && !mount.has_option("ro")));
        assert!(mounts.into_iter().map(|mount| mount.point).eq(["/", "/my data/a\\b"].map(PathBuf::from)));
    }
}
