//! Finds what changed between two reflinked images, without reading them.
//!
//! Neither image is written while it exists. If both map an offset to the same disk block, they have the same
//! data there.

use std::io::Read;
use std::ops::Range;
use std::path::Path;
use std::process::Stdio;

use super::layout::Host;
use super::tools::{SHORT_TIMEOUT, Tools};

const BLOCK_BYTES: u64 = 4096;
/// The most output of `filefrag` that is read, which is about 400,000 extents. An image with more gives no hint.
const MAX_LISTING_BYTES: usize = 32 << 20;

/// Consecutive blocks of a file.
#[derive(Debug, PartialEq, Eq)]
struct Extent {
    blocks: Range<u64>,
    /// The distance to their blocks on the disk. `None` unless they are plain data that is shared.
    shift: Option<u64>,
}

impl Host {
    /// The byte ranges in which `snapshot` may differ from a checkpoint image. `None` if they are unknown.
    pub(crate) fn changes(&self, id: &str, snapshot: &Path) -> Option<Vec<Range<u64>>> {
        let extents = |image: &Path| parse(&read_listing(&self.tools, image, MAX_LISTING_BYTES)?);
        let base = self.checkpoint_image(id);
        if !base.exists() {
            return None;
        }
        Some(differences(&extents(&base)?, &extents(snapshot)?))
    }
}

/// Whether an image has about 1,000 extents or more. The total that `filefrag` prints cannot tell, because it counts
/// extents as one if they are adjacent on the disk.
pub(super) fn is_fragmented(tools: &Tools, image: &Path) -> bool {
    const BYTES: usize = 64 << 10;
    read_listing(tools, image, BYTES).is_some_and(|text| text.len() == BYTES)
}

/// The output of `filefrag`, cut off after `max_bytes`.
fn read_listing(tools: &Tools, image: &Path, max_bytes: usize) -> Option<String> {
    let mut command = tools.untimed("timeout").ok()?;
    command.args([
        "--foreground",
        "--signal=KILL",
        &SHORT_TIMEOUT.as_secs().to_string(),
        "filefrag",
        "-esb4096",
    ]);
    let mut child = command.arg(image).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    // Closing the pipe ends a program that has more to write.
    let mut text = String::new();
    let read =
        child.stdout.take().and_then(|pipe| pipe.take(max_bytes as u64).read_to_string(&mut text).ok());
    let status = child.wait().ok()?;
    let is_cut_off = read? == max_bytes;
    (status.success() || is_cut_off).then_some(text)
}

/// Parses the output of `filefrag -e`. Anything unexpected gives `None`.
fn parse(text: &str) -> Option<Vec<Extent>> {
    let lines: Vec<_> =
        text.lines().skip_while(|line| !line.trim_start().starts_with("ext:")).skip(1).collect();
    let (summary, rows) = lines.split_last()?;
    let mut extents: Vec<Extent> = Vec::new();
    for (index, row) in rows.iter().enumerate() {
        let fields: Vec<_> = row.split(':').map(str::trim).collect();
        let start = |field: usize| fields.get(field)?.split("..").next()?.trim().parse::<u64>().ok();
        let number = start(0)?;
        let logical = start(1)?;
        let physical = start(2)?;
        let length = start(3)?;
        if number != index as u64 || extents.last().is_some_and(|last| last.blocks.end > logical) {
            return None;
        }
        let flags = || fields[fields.len() - 1].split(',');
        let is_plain = flags().all(|flag| ["shared", "last", "eof"].contains(&flag));
        let is_shared = is_plain && flags().any(|flag| flag == "shared");
        let shift = is_shared.then(|| physical.wrapping_sub(logical));
        extents.push(Extent { blocks: logical..logical + length, shift });
    }
    (summary.ends_with(" found") && rows.last()?.contains("last")).then_some(extents)
}

/// The bytes that are not a hole in both files, and not the same disk block in both.
fn differences(old: &[Extent], new: &[Extent]) -> Vec<Range<u64>> {
    fn at(extents: &[Extent], block: u64) -> Option<&Extent> {
        let index = extents.partition_point(|extent| extent.blocks.end <= block);
        extents.get(index).filter(|extent| extent.blocks.contains(&block))
    }
    let mut edges: Vec<_> =
        old.iter().chain(new).flat_map(|extent| [extent.blocks.start, extent.blocks.end]).collect();
    edges.sort_unstable();
    edges.dedup();
    let mut changed: Vec<Range<u64>> = Vec::new();
    for pair in edges.windows(2) {
        let is_same = match (at(old, pair[0]), at(new, pair[0])) {
            (None, None) => true,
            (Some(old), Some(new)) => old.shift.is_some() && old.shift == new.shift,
            _ => false,
        };
        let bytes = pair[0] * BLOCK_BYTES..pair[1] * BLOCK_BYTES;
        match changed.last_mut() {
            _ if is_same => {}
            Some(last) if last.end == bytes.start => last.end = bytes.end,
            _ => changed.push(bytes),
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(rows: &str) -> String {
        format!(
            "Filesystem type is: 58465342\nFile size of a is 409600 (100 blocks of 4096 bytes)\n \
             ext:     logical_offset:        physical_offset: length:   expected: flags:\n{rows}\na: 3 extents found\n"
        )
    }

    #[test]
    fn rewritten_new_freed_and_unusual_blocks_count_as_changed() {
        let old = listing(
            "0: 0.. 9: 100.. 109: 10: shared\n1: 20.. 29: 200.. 209: 10: 120: \n\
             2: 50.. 59: 500.. 509: 10: 230: last,encoded,shared",
        );
        let new = listing(
            "0: 0.. 3: 100.. 103: 4: shared\n1: 4.. 4: 900.. 900: 1: 104:\n2: 5.. 9: 105.. 109: 5: 901: shared\n\
             3: 40.. 41: 700.. 701: 2: 140:\n4: 50.. 59: 500.. 509: 10: 710: last,encoded,shared",
        );
        let changed = differences(&parse(&old).unwrap(), &parse(&new).unwrap());
        let blocks: Vec<_> =
            changed.iter().map(|bytes| bytes.start / BLOCK_BYTES..bytes.end / BLOCK_BYTES).collect();
        assert_eq!(blocks, [4..5, 20..30, 40..42, 50..60]);
    }

    #[test]
    fn an_incomplete_listing_gives_no_hint() {
        assert_eq!(parse(&listing("0: 0.. 9: 100.. 109: 10: shared")), None);
        assert_eq!(parse(&listing("1: 0.. 9: 100.. 109: 10: last,shared")), None);
        assert_eq!(parse("a: FIBMAP unsupported"), None);
    }
}
