//! Runs `mkfs.erofs` so that the same files always give the same bytes. Everything here blocks.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};
use sandkeeper_image_format::manifest::digest_of;
use sandkeeper_volumes::disk_space::{Level, MIB, Space};
use tokio_util::sync::CancellationToken;

use super::cache::Workspace;
use super::error::RootImageError;
use super::mount::Snapshot;
use super::normalize::normalize;

/// The longest that a build may take.
pub(super) const TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// How often a build checks whether the tool has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The most bytes of the tool's messages in an error.
const MAX_MESSAGE_BYTES: u64 = 1024;
const TOOL: &str = "mkfs.erofs";

/// The tool's name and version. Version 1.5 has no `--version`, so this builds an empty image.
pub(super) fn tool_version(workspace: &Workspace) -> Result<String, RootImageError> {
    let output = command(workspace, &[]).output().map_err(|error| match error.kind() {
        ErrorKind::NotFound => RootImageError::ToolMissing,
        _ => RootImageError::Build(format!("cannot run {TOOL}: {error}")),
    })?;
    let printed = String::from_utf8_lossy(&output.stdout);
    let version = printed.lines().find_map(|line| line.strip_prefix(TOOL)?.split_whitespace().last());
    match version {
        Some(version) if output.status.success() => Ok(format!("erofs-{}", version.replace('/', "-"))),
        _ => Err(RootImageError::Build(format!(
            "{TOOL} does not work; version 1.5 or later is required: {}",
            String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or_default()
        ))),
    }
}

/// Builds the workspace's image from a writable snapshot, and returns its digest.
pub(super) fn build(
    snapshot: &Snapshot,
    workspace: &Workspace,
    cancelled: &CancellationToken,
) -> Result<String, RootImageError> {
    let started = Instant::now();
    let check = || match (cancelled.is_cancelled(), started.elapsed() > TIMEOUT) {
        (true, _) => Err(io::Error::other("cancelled")),
        (_, true) => Err(io::Error::other(format!("timed out after {TIMEOUT:?}"))),
        // The mount point shows the disk of the snapshot.
        _ => [workspace.path(), &workspace.mount_point()].into_iter().try_for_each(has_space),
    };
    let failed = |step: &'static str| move |error| RootImageError::Build(format!("{step}: {error}"));
    snapshot.mount(&workspace.mount_point()).map_err(failed("mounting the layers"))?;
    normalize(&workspace.mount_point(), check).map_err(failed("reading the layers"))?;
    run(workspace, check).map_err(failed(TOOL))?;
    digest(workspace, check).map_err(failed("computing its digest"))
}

/// The size of a root image is only estimated in advance.
fn has_space(path: &Path) -> io::Result<()> {
    let space = Space::of(path)?;
    if space.lacking(Level::Writes, 0) == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "less than {} MiB of disk space is left",
        Level::Writes.bytes(space.total) / MIB
    )))
}

fn command(workspace: &Workspace, flags: &[&str]) -> Command {
    let mut command = Command::new(TOOL);
    command
        // The file system's own time. File times are clamped to it, so it is the latest possible one.
        .env("SOURCE_DATE_EPOCH", u32::MAX.to_string())
        .args(["--preserve-mtime", "-U", "5a4d6b65-6570-4572-a000-000000000001"])
        // Shared extended attributes would be numbered in the host's directory order.
        .arg(format!("-x{}", i32::MAX))
        .args(flags)
        .arg(workspace.image())
        .arg(workspace.mount_point())
        .stdin(Stdio::null());
    command
}

fn run(workspace: &Workspace, check: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let log = workspace.image().with_extension("log");
    let mut child =
        command(workspace, &["--quiet"]).stdout(Stdio::null()).stderr(File::create(&log)?).spawn()?;
    let status = loop {
        match check().and_then(|()| child.try_wait()) {
            Ok(Some(status)) => break status,
            Ok(None) => std::thread::sleep(POLL_INTERVAL),
            Err(error) => {
                child.kill()?;
                child.wait()?;
                return Err(error);
            }
        }
    };
    if status.success() {
        return std::fs::remove_file(&log);
    }
    let mut message = Vec::new();
    File::open(&log)?.take(MAX_MESSAGE_BYTES).read_to_end(&mut message)?;
    Err(io::Error::other(format!("{status}: {}", String::from_utf8_lossy(&message).trim().escape_debug())))
}

fn digest(workspace: &Workspace, check: impl Fn() -> io::Result<()>) -> io::Result<String> {
    let mut image = BufReader::with_capacity(1 << 20, File::open(workspace.image())?);
    let mut hash = Context::new(&SHA256);
    loop {
        check()?;
        let bytes = image.fill_buf()?;
        if bytes.is_empty() {
            return Ok(digest_of(hash));
        }
        hash.update(bytes);
        let length = bytes.len();
        image.consume(length);
    }
}
