//! Takes a snapshot of a mounted image.

use std::path::Path;

use anyhow::{Context, Result};

use super::loops;
use super::tools::{SHORT, Tools, checked};

/// A child process freezes, clones and thaws, so the file system is thawed even if the agent is killed or stopped
/// in between. The working directory keeps the file system mounted: `fsfreeze` on a bare mount point would freeze
/// the host's file system.
const SCRIPT: &str = r#"
trap '' HUP INT QUIT TERM PIPE
cd "$1" || exit
timeout --foreground --signal=KILL 60 fsfreeze --freeze . &&
    timeout --foreground --signal=KILL 30 cp --reflink=always "$2" "$3" &&
    read -r stat < "$4"
status=$?
fsfreeze --unfreeze . || exit
echo "$stat"
exit $status
"#;

/// A thaw writes the superblock, which is one block of 4 KiB. On a kernel that writes another amount, an idle
/// volume would merely count as changed.
const THAW_SECTORS: u64 = 8;

/// Clones `image` while the file system that holds `dir` is frozen. Returns the value that its write counter has
/// until the next change.
pub(super) fn clone_frozen(tools: &Tools, dir: &Path, image: &Path, clone: &Path) -> Result<Option<u64>> {
    let device = loops::device_of(dir)?;
    let mut command = tools.untimed("sh")?;
    command.args(["-c", SCRIPT, "sandkeeper-freeze"]).args([dir, image, clone, &device.join("stat")]);
    let stat = checked("the snapshot", &command.output().context("cannot run sh")?)?;
    // The counter was read before the thaw, so it includes no write that the clone lacks.
    Ok(loops::written_sectors(&device, &stat).map(|sectors| sectors + THAW_SECTORS))
}

/// Thaws a mounted file system if it is frozen.
pub(super) fn thaw(tools: &Tools, mount_point: &Path) -> Result<()> {
    // The program fails if the file system is not frozen.
    tools.output(SHORT, &["fsfreeze", "--unfreeze"], &[mount_point]).map(drop)
}
