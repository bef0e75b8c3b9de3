//! Watches the bytes on their way to the tar reader. That reader holds headers of any size in memory, misreads extended
//! headers with a line break in a value, and rejects an archive without its last padding.

use std::cell::RefCell;
use std::io::{self, Read};

use tar::Header;

const BLOCK_BYTES: usize = 512;
/// The most bytes of headers before one entry.
const MAX_HEADER_BYTES: usize = 1 << 20;

/// The bytes since the end of the previous entry. `None`: an entry's content is being read.
pub(in crate::store::local) struct Headers(RefCell<Option<Vec<u8>>>);

/// The keys and values of an entry's PAX header.
pub(in crate::store::local) type Extensions = Vec<(String, Vec<u8>)>;

impl Headers {
    pub(in crate::store::local) fn new() -> Self {
        Self(RefCell::new(Some(Vec::new())))
    }

    pub(in crate::store::local) fn watch<'a>(&'a self, inner: &'a mut dyn Read) -> impl Read + 'a {
        Watched { inner, headers: self, in_block: 0 }
    }

    /// Calls `read`, which must consume the entry whose headers have just passed.
    pub(in crate::store::local) fn during_entry<T>(&self, read: impl FnOnce(&Extensions) -> T) -> T {
        let result = read(&self.0.take().and_then(|bytes| extensions(&bytes)).unwrap_or_default());
        self.0.replace(Some(Vec::new()));
        result
    }
}

fn extensions(bytes: &[u8]) -> Option<Extensions> {
    // The previous entry's padding comes first.
    let mut rest = &bytes[bytes.len() % BLOCK_BYTES..];
    let mut records = loop {
        let (header, content) = rest.split_at_checked(BLOCK_BYTES)?;
        let header = Header::from_byte_slice(header);
        let size = usize::try_from(header.entry_size().ok()?).ok()?;
        if header.entry_type().is_pax_local_extensions() {
            break content.get(..size)?;
        }
        rest = content.get(size.checked_next_multiple_of(BLOCK_BYTES)?..)?;
    };
    // A record is "LENGTH KEY=VALUE\n".
    let next = || {
        let space = records.iter().position(|byte| *byte == b' ')?;
        let (record, others) =
            records.split_at_checked(str::from_utf8(&records[..space]).ok()?.parse().ok()?)?;
        records = others;
        let mut parts = record.get(space + 1..)?.strip_suffix(b"\n")?.splitn(2, |byte| *byte == b'=');
        Some((String::from_utf8_lossy(parts.next()?).into_owned(), parts.next()?.to_vec()))
    };
    Some(std::iter::from_fn(next).collect())
}

struct Watched<'a> {
    inner: &'a mut dyn Read,
    headers: &'a Headers,
    /// The offset within the current block.
    in_block: usize,
}

impl Read for Watched<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut count = self.inner.read(buffer)?;
        match &mut *self.headers.0.borrow_mut() {
            None if count == 0 && !buffer.is_empty() => return Err(io::ErrorKind::UnexpectedEof.into()),
            None => {}
            Some(headers) if headers.len() > MAX_HEADER_BYTES => {
                return Err(io::Error::other("the headers of an entry exceed 1 MiB"));
            }
            Some(headers) => {
                // The archive ends without the padding of its last entry, so that is supplied.
                if count == 0 && headers.is_empty() {
                    count = buffer.len().min((BLOCK_BYTES - self.in_block) % BLOCK_BYTES);
                    buffer[..count].fill(0);
                }
                headers.extend_from_slice(&buffer[..count]);
            }
        }
        self.in_block = (self.in_block + count) % BLOCK_BYTES;
        Ok(count)
    }
}
