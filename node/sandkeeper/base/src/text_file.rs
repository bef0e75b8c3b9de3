//! Reads the text files that users write: a path, a pipe, or `-` for standard input.
//!
//! The text is UTF-8 or UTF-16, with or without a byte order mark. Windows PowerShell writes UTF-16 by default. All
//! reads block, so call them outside the async runtime.

use std::fmt;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use anyhow::{Context, Result, anyhow, bail};
use indicatif::BinaryBytes;

/// The file name for standard input.
const STDIN: &str = "-";
const BYTE_ORDER_MARK: char = '\u{feff}';

/// The error of [`read`] for a file that exceeds the limit.
#[derive(Debug)]
pub struct TooLarge(String);

impl fmt::Display for TooLarge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The name of a file in messages.
pub fn name(path: &Path) -> String {
    if path == Path::new(STDIN) { "standard input".into() } else { path.display().to_string() }
}

/// Whether `path` can be read only once, as a pipe or standard input.
pub fn is_stream(path: &Path) -> bool {
    path == Path::new(STDIN) || path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir())
}

/// Opens a file, a pipe or standard input. The error names the file.
pub fn open(path: &Path) -> Result<Box<dyn Read + Send>> {
    if path == Path::new(STDIN) {
        return Ok(Box::new(io::stdin()));
    }
    Ok(Box::new(File::open(path).with_context(|| format!("cannot read {}", name(path)))?))
}

/// Reads a whole file of at most `max_bytes`, and removes its byte order mark. Every error names the file.
pub fn read(path: &Path, max_bytes: u64) -> Result<String> {
    read_from(open(path)?, &name(path), max_bytes)
}

/// Like [`read`], for an open file.
pub fn read_from(file: impl Read, name: &str, max_bytes: u64) -> Result<String> {
    let mut bytes = Vec::new();
    file.take(max_bytes + 1).read_to_end(&mut bytes).with_context(|| format!("cannot read {name}"))?;
    if bytes.len() as u64 > max_bytes {
        bail!(TooLarge(format!("{name} is larger than the file size limit of {}", limit(max_bytes))));
    }
    let encoding = Encoding::detect(&bytes).with_context(|| name.to_owned())?;
    encoding.decode(&bytes).map_err(|line| anyhow!("{name}: line {line}: {}", encoding.invalid()))
}

/// Reads a file one line at a time, as the lines arrive.
pub struct Lines<R> {
    input: BufReader<io::Chain<Cursor<Vec<u8>>, R>>,
    encoding: Encoding,
    max_bytes: u64,
}

impl<R: Read> Lines<R> {
    /// Waits for the first bytes, which determine the encoding. A line may have up to `max_bytes`.
    pub fn new(mut input: R, max_bytes: u64) -> Result<Self> {
        let mut start = Vec::new();
        input.by_ref().take(4).read_to_end(&mut start)?;
        let encoding = Encoding::detect(&start)?;
        Ok(Self { input: BufReader::new(Cursor::new(start).chain(input)), encoding, max_bytes })
    }

    /// The next line with its line break, or `None` at the end of the input.
    pub fn read(&mut self) -> Result<Option<String>> {
        let mut input = self.input.by_ref().take(self.max_bytes + 1);
        let mut line = Vec::new();
        let newline = self.encoding.newline();
        // In UTF-16, the last byte of a line break also occurs in other characters.
        while input.read_until(newline[newline.len() - 1], &mut line)? > 0 {
            if line.len().is_multiple_of(newline.len()) && line.ends_with(newline) {
                break;
            }
        }
        if line.len() as u64 > self.max_bytes {
            bail!("the line is longer than the line length limit of {}", limit(self.max_bytes));
        }
        if line.is_empty() {
            return Ok(None);
        }
        self.encoding.decode(&line).map(Some).map_err(|_| anyhow!(self.encoding.invalid()))
    }
}

fn limit(bytes: u64) -> String {
    BinaryBytes(bytes).to_string().replace(".00", "")
}

#[derive(Clone, Copy)]
enum Encoding {
    Utf8,
    Utf16Le,
    Utf16Be,
}

impl Encoding {
    /// Follows section 5.2 of YAML 1.2: a text without a byte order mark starts with an ASCII character.
    fn detect(start: &[u8]) -> Result<Self> {
        Ok(match start {
            [0, 0, ..] | [0xff, 0xfe, 0, 0, ..] | [_, 0, 0, 0, ..] => {
                bail!("the input is UTF-32 or binary data; save it as UTF-8")
            }
            [0xff, 0xfe, ..] | [_, 0, ..] => Self::Utf16Le,
            [0xfe, 0xff, ..] | [0, _, ..] => Self::Utf16Be,
            _ => Self::Utf8,
        })
    }

    fn newline(self) -> &'static [u8] {
        match self {
            Self::Utf8 => b"\n",
            Self::Utf16Le => b"\n\0",
            Self::Utf16Be => b"\0\n",
        }
    }

    /// The text without its byte order mark, or the number of the first line that is invalid.
    fn decode(self, bytes: &[u8]) -> Result<String, usize> {
        let (mut text, complete) = match self {
            Self::Utf8 => {
                let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
                (valid.to_owned(), valid.len() == bytes.len())
            }
            Self::Utf16Le => utf16(bytes, u16::from_le_bytes),
            Self::Utf16Be => utf16(bytes, u16::from_be_bytes),
        };
        if !complete {
            return Err(text.matches('\n').count() + 1);
        }
        let marks = text.len() - text.trim_start_matches(BYTE_ORDER_MARK).len();
        text.drain(..marks);
        Ok(text)
    }

    fn invalid(self) -> &'static str {
        match self {
            Self::Utf8 => "the text is not valid UTF-8; save the file as UTF-8",
            Self::Utf16Le | Self::Utf16Be => "the text is not valid UTF-16; save the file as UTF-8",
        }
    }
}

/// The valid start of a UTF-16 text, and whether that is all of it.
fn utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> (String, bool) {
    let units = bytes.as_chunks::<2>().0.iter().copied().map(unit);
    let text: String = char::decode_utf16(units).map_while(Result::ok).collect();
    let complete = text.encode_utf16().count() * 2 == bytes.len();
    (text, complete)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// U+010A and U+0A00 contain the bytes of a UTF-16 line break.
    const TEXT: &str = "a: \u{10a}\u{a00}\u{100}\u{a00} \u{1f600}\r\n\nb: \u{fc}";

    fn encodings() -> Vec<Vec<u8>> {
        let encode = |text: String| {
            let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            [text.into_bytes(), little, big]
        };
        [TEXT.to_owned(), format!("\u{feff}{TEXT}")].into_iter().flat_map(encode).collect()
    }

    fn read_bytes(bytes: &[u8], max_bytes: u64) -> Result<String, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        read(file.path(), max_bytes).map_err(|error| format!("{error:#}").replace(&name(file.path()), "FILE"))
    }

    #[test]
    fn every_encoding_gives_the_same_text_and_lines() {
        for bytes in encodings() {
            assert_eq!(read_bytes(&bytes, 100).unwrap(), TEXT);
            let mut lines = Lines::new(bytes.as_slice(), 100).unwrap();
            let lines: Vec<_> = std::iter::from_fn(|| lines.read().unwrap()).collect();
            assert_eq!(lines, TEXT.split_inclusive('\n').collect::<Vec<_>>());
        }
    }

    #[test]
    fn invalid_text_is_rejected_with_its_line() {
        let error = |bytes: &[u8]| read_bytes(bytes, 100).unwrap_err();
        assert!(error(b"a\ncaf\xe9\n").starts_with("FILE: line 2: the text is not valid UTF-8"));
        assert!(error(b"\xff\xfea\0\n\0\x3d\xd8").starts_with("FILE: line 2: the text is not valid UTF-16"));
        assert!(error(b"\xff\xfea\0b").starts_with("FILE: line 1: the text is not valid UTF-16"));
        assert!(error(b"\xff\xfe\0\0a\0\0\0").contains("UTF-32"));
    }

    #[test]
    fn the_size_limits_are_inclusive() {
        assert_eq!(read_bytes(&[b'a'; 1024], 1024).unwrap().len(), 1024);
        let error = read_bytes(&[b'a'; 1025], 1024).unwrap_err();
        assert_eq!(error, "FILE is larger than the file size limit of 1 KiB");
        let mut lines = Lines::new(b"1234567\n12345678\n".as_slice(), 8).unwrap();
        assert_eq!(lines.read().unwrap().unwrap(), "1234567\n");
        assert!(lines.read().unwrap_err().to_string().contains("line length limit"));
    }
}
