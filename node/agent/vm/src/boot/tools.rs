//! Finds and runs the programs that the boot files need.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::process::Command;

use sandkeeper_supervisor::program::{STATIC, Source};
use sandkeeper_system::programs;

use crate::context::Context;

/// The programs of this name in `PATH`, and in the standard directories that it may lack.
fn candidates(name: &str) -> impl Iterator<Item = PathBuf> {
    programs::candidates(name, &["/usr/bin", "/usr/sbin", "/bin", "/sbin"])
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

/// Prefers kmod's, which kernel packages depend on. Only it writes the indexes that kmod's `modprobe` in an image reads.
pub(super) fn depmod() -> io::Result<Command> {
    if let Some(path) = candidates("depmod").next() {
        return Ok(Command::new(path));
    }
    let mut command = Command::new(busybox()?);
    command.arg("depmod");
    Ok(command)
}

pub(super) fn run(name: &str, command: &mut Command) -> io::Result<()> {
    let output = command.output().cannot(format_args!("run {name}"))?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{name} failed ({}): {}", output.status, reason.trim())))
}
