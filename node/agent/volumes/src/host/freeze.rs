//! Takes a snapshot of a mounted image.

use std::fs::File;
use std::io;
use std::path::Path;

use anyhow::{Context, Result};
use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::tools::{SHORT_TIMEOUT, Tools, checked};
use super::{extents, loops};
use crate::step::FREEZE_TIMEOUT;

/// The first pass clones this many bytes at a time. Each call blocks the volume's reads and writes.
const CLONE_STEP_BYTES: usize = 4 << 20;

/// A child process freezes, clones and thaws, so the file system is thawed even if the agent is killed or stopped
/// in between. The working directory keeps the file system mounted: `fsfreeze` on a bare mount point would freeze
/// the host's file system.
///
/// `cp` would truncate a prepared clone. `xfs_io` keeps it, but only its output tells whether it has succeeded.
const SCRIPT: &str = r#"
trap '' HUP INT QUIT TERM PIPE
clone() {
    if [ -e "$2" ]; then
        said=$(timeout --foreground --signal=KILL "$3" xfs_io -c 'reflink /proc/self/fd/3' "$2" 3< "$1") &&
            [ "${said#linked }" != "$said" ]
    else
        timeout --foreground --signal=KILL "$3" cp --reflink=always "$1" "$2"
    fi
}
cd "$1" || exit
timeout --foreground --signal=KILL 60 fsfreeze --freeze . &&
    clone "$2" "$3" "$5" &&
    read -r stat < "$4"
status=$?
fsfreeze --unfreeze . || exit
echo "$stat"
exit $status
"#;

/// A thaw writes the superblock, which is one block of 4 KiB. On a kernel that writes another amount, an idle
/// volume would merely count as changed.
const THAW_SECTORS: u64 = 8;

/// Shortens the freeze of a fragmented image by cloning it once beforehand. That clone is inconsistent, and
/// `clone_frozen` clones the whole image over it. XFS then skips the extents that both files already share.
pub(super) fn prepare(tools: &Tools, image: &Path, clone: &Path) -> Result<()> {
    const XFS_SUPER_MAGIC: rustix::fs::FsWord = 0x5846_5342;
    let is_xfs = rustix::fs::statfs(image).is_ok_and(|found| found.f_type == XFS_SUPER_MAGIC);
    if is_xfs && extents::is_fragmented(tools, image) {
        clone_in_pieces(image, clone).with_context(|| format!("cannot reflink {}", image.display()))?;
    }
    Ok(())
}

fn clone_in_pieces(image: &Path, clone: &Path) -> io::Result<()> {
    let from = File::open(image)?;
    let to = File::create_new(clone)?;
    to.set_len(from.metadata()?.len())?;
    let mut next = 0;
    loop {
        let start = match rustix::fs::seek(&from, SeekFrom::Data(next)) {
            Err(Errno::NXIO) => return Ok(()),
            found => found? / CLONE_STEP_BYTES as u64 * CLONE_STEP_BYTES as u64,
        };
        // On XFS this call makes a reflink. What a short call leaves out is cloned under the freeze.
        rustix::fs::copy_file_range(
            &from,
            Some(&mut { start }),
            &to,
            Some(&mut { start }),
            CLONE_STEP_BYTES,
        )?;
        next = start + CLONE_STEP_BYTES as u64;
    }
}

/// Clones `image` while the file system that holds `dir` is frozen. Returns the value that its write counter has
/// until the next change.
pub(super) fn clone_frozen(tools: &Tools, dir: &Path, image: &Path, clone: &Path) -> Result<Option<u64>> {
    let device = loops::device_of(dir)?;
    let mut command = tools.untimed("sh")?;
    command.args(["-c", SCRIPT, "sandkeeper-freeze"]).args([dir, image, clone, &device.join("stat")]);
    command.arg(FREEZE_TIMEOUT.as_secs().to_string());
    let stat = checked("the snapshot", &command.output().context("cannot run sh")?)?;
    // The counter was read before the thaw, so it includes no write that the clone lacks.
    Ok(loops::written_sectors(&device, &stat).map(|sectors| sectors + THAW_SECTORS))
}

/// Thaws a mounted file system if it is frozen.
pub(super) fn thaw(tools: &Tools, mount_point: &Path) -> Result<()> {
    // The program fails if the file system is not frozen.
    tools.output(SHORT_TIMEOUT, &["fsfreeze", "--unfreeze"], &[mount_point]).map(drop)
}
