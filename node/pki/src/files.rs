//! The files of a TLS directory. The first three are named as in a Kubernetes TLS secret.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use sandkeeper_system::{Replacement, os};

use crate::error::Error;

/// The trusted root certificates.
pub const CA: &str = "ca.crt";
/// The holder's certificate, followed by its intermediates.
pub const CERTIFICATE: &str = "tls.crt";
/// The holder's private key.
pub const KEY: &str = "tls.key";
/// The CA certificate that a control node signs joins and renewals with, followed by its intermediates.
pub const ISSUER_CERTIFICATE: &str = "issuer.crt";
/// The private key of [`ISSUER_CERTIFICATE`].
pub const ISSUER_KEY: &str = "issuer.key";
/// The keys that a control node encrypts secrets with.
pub const SECRETS_KEY: &str = "secrets.key";
/// The signing key of the gateways that `setup` has installed. A control node only passes it on to those that join.
pub const SIGNING_KEY: &str = "signing.key";

/// The largest file. A bundle of all public roots takes about 250 KiB.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Creates a directory and its missing parents with mode 0700.
pub fn create_dir(dir: &Path) -> Result<(), Error> {
    os::create_private_dir(dir).map_err(failed("create", dir))
}

/// Replaces a file atomically and durably, with mode 0600. Creates the directory if it is missing.
pub fn write(dir: &Path, name: &str, contents: &str) -> Result<(), Error> {
    create_dir(dir)?;
    let path = dir.join(name);
    Replacement::begin(&path)
        .and_then(|file| file.commit(contents.as_bytes()))
        .map_err(failed("write", &path))
}

/// Writes `ca.crt`, `tls.key` and then `tls.crt`, so a directory that has `tls.crt` is complete.
pub fn write_credentials(dir: &Path, ca: &str, certificate: &str, key: &str) -> Result<(), Error> {
    write(dir, CA, ca)?;
    write(dir, KEY, key)?;
    write(dir, CERTIFICATE, certificate)
}

/// Reads a file of at most 1 MiB.
pub fn read(dir: &Path, name: &str) -> Result<String, Error> {
    let path = dir.join(name);
    let mut text = String::new();
    let file = File::open(&path).map_err(failed("read", &path))?;
    file.take(MAX_FILE_BYTES + 1).read_to_string(&mut text).map_err(failed("read", &path))?;
    if text.len() as u64 > MAX_FILE_BYTES {
        return Err(Error::invalid("the file is larger than 1 MiB").in_file(&path));
    }
    Ok(text)
}

/// Like [`read`], but returns `None` if the file does not exist.
pub fn read_optional(dir: &Path, name: &str) -> Result<Option<String>, Error> {
    match read(dir, name) {
        Err(Error::File { error, .. }) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

fn failed(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::File { action, path: path.to_owned(), error }
}
