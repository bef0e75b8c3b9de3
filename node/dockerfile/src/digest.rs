//! SHA-256 digests of streams and of cache keys.

use std::io::{self, Write};

use aws_lc_rs::digest::{Context, SHA256};
use serde::Serialize;

use crate::references::Descriptor;

/// A writer that hashes and counts what passes through it.
pub struct Digesting<W> {
    pub inner: W,
    hash: Context,
    size: u64,
}

impl<W> Digesting<W> {
    pub fn new(inner: W) -> Self {
        Self { inner, hash: Context::new(&SHA256), size: 0 }
    }

    pub fn digest(&self) -> String {
        format!("sha256:{}", hex::encode(self.hash.clone().finish()))
    }

    pub fn descriptor(&self, media_type: &str) -> Descriptor {
        Descriptor { media_type: media_type.to_owned(), digest: self.digest(), size: self.size }
    }
}

impl<W: Write> Write for Digesting<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let count = self.inner.write(bytes)?;
        self.hash.update(&bytes[..count]);
        self.size += count as u64;
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

/// The digest of a value's JSON form.
pub fn digest_of(value: &impl Serialize) -> io::Result<String> {
    let mut hash = Digesting::new(io::sink());
    hash.write_all(&serde_json::to_vec(value)?)?;
    Ok(hash.digest())
}
