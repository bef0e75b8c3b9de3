//! Finds the programs that the boot files need.

use std::io::{self, ErrorKind};
use std::path::PathBuf;

use sandkeeper_supervisor::program::{STATIC, Source};

/// The directories of `PATH`, and the standard ones that it may lack.
fn candidates(name: &str) -> impl Iterator<Item = PathBuf> {
    let mut dirs: Vec<_> = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).collect();
    dirs.extend(["/usr/bin", "/usr/sbin", "/bin", "/sbin"].map(PathBuf::from));
    dirs.into_iter().map(move |dir| dir.join(name)).filter(|path| path.is_absolute() && path.is_file())
}

fn not_found(what: &str, package: &str) -> io::Error {
    io::Error::new(ErrorKind::NotFound, format!("{what} was not found; install the package {package}"))
}

pub(super) fn busybox() -> io::Result<PathBuf> {
    let is_static = |path: &PathBuf| {
        Source::open(path).and_then(|source| source.name("")).is_ok_and(|name| name.ends_with(STATIC))
    };
    candidates("busybox").find(is_static).ok_or_else(|| not_found("a static busybox", "busybox-static"))
}

pub(super) fn mkfs_erofs() -> io::Result<PathBuf> {
    candidates("mkfs.erofs").next().ok_or_else(|| not_found("mkfs.erofs", "erofs-utils"))
}
