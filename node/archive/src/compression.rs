//! Detects a stream's compression by content, because names and media types are often wrong.

/// A compression format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Compression {
    /// gzip.
    Gzip,
    /// Zstandard.
    Zstd,
    /// bzip2.
    Bzip2,
    /// xz.
    Xz,
}

impl Compression {
    /// How many bytes [`Self::detect`] needs.
    pub const MAGIC_BYTES: u64 = 6;

    /// The format of a stream that begins with `start`, if it is compressed.
    pub fn detect(start: &[u8]) -> Option<Self> {
        match start {
            [0x1f, 0x8b, ..] => Some(Self::Gzip),
            // The second is a skippable frame, with which pzstd begins.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Some(Self::Zstd),
            [b'B', b'Z', b'h', b'1'..=b'9', ..] => Some(Self::Bzip2),
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Some(Self::Xz),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_skippable_frame_is_zstd_and_a_file_name_is_no_format() {
        assert_eq!(Compression::detect(b"\x50\x2a\x4d\x18\x04\0"), Some(Compression::Zstd));
        for plain in [&b""[..], b"\x1f", b"BZh.txt"] {
            assert_eq!(Compression::detect(plain), None);
        }
    }
}
