//! Chooses which contents share a request.

use std::ops::Range;
use std::sync::Arc;

use crate::store::local::{Content, Table};

/// The compressed bytes of one request for files that nobody waits for. A reader that needs one of them waits for no more.
pub(super) const BATCH_BYTES: u64 = 2 << 20;
/// The most files of one request.
const BATCH_FILES: usize = 2_048;
/// With a missing file come the small ones around it in its pack, which are its neighbours in the tree. On a link of 100 Mbit/s
/// and 20 ms, this many compressed bytes take as long as the round trip that they may save.
const READ_AROUND_BYTES: u64 = 256 << 10;
/// How many contents on each side count as neighbours.
const REACH: usize = 256;

/// Contents of one table, in the order of its pack.
pub(super) struct Batch {
    pub(super) table: Arc<Table>,
    pub(super) numbers: Vec<usize>,
}

/// The nearest small contents on both sides of one, as far as they are missing. They are in the order of the pack.
pub(super) fn neighbours(
    contents: &[Content],
    centre: usize,
    is_missing: impl Fn(&Content) -> bool,
) -> Vec<usize> {
    let mut bytes = 0;
    let mut numbers: Vec<_> = (1..=REACH)
        .flat_map(|distance| [centre.checked_add(distance), centre.checked_sub(distance)])
        .filter_map(|number| Some((number?, contents.get(number?)?)))
        .filter(|(_, content)| content.length <= READ_AROUND_BYTES / 2 && is_missing(content))
        .map_while(|(number, content)| {
            bytes += content.length;
            (bytes <= READ_AROUND_BYTES).then_some(number)
        })
        .collect();
    numbers.sort_unstable();
    numbers
}

/// Divides the wanted contents into requests.
pub(super) fn batches(tables: &[Arc<Table>], mut is_wanted: impl FnMut(&Content) -> bool) -> Vec<Batch> {
    let mut batches = Vec::<Batch>::new();
    for table in tables {
        let mut bytes = BATCH_BYTES;
        for (number, content) in table.contents.iter().enumerate().filter(|(_, content)| is_wanted(content)) {
            match batches.last_mut() {
                Some(last) if bytes + content.length <= BATCH_BYTES && last.numbers.len() < BATCH_FILES => {
                    last.numbers.push(number);
                    bytes += content.length;
                }
                _ => {
                    batches.push(Batch { table: Arc::clone(table), numbers: vec![number] });
                    bytes = content.length;
                }
            }
        }
    }
    batches
}

/// The ranges of their frames. Adjacent ones are merged.
pub(super) fn ranges(contents: &[Content]) -> Vec<Range<u64>> {
    let mut ranges = Vec::<Range<u64>>::new();
    for content in contents {
        let end = content.offset + content.length;
        match ranges.last_mut() {
            Some(last) if last.end == content.offset => last.end = end,
            _ => ranges.push(content.offset..end),
        }
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neighbours_are_the_nearest_small_files_that_are_missing() {
        let present = 7;
        let contents = [100, 100, 900, 1, 5, present, 100, 100].map(|kib| Content::of_length(kib << 10));
        let is_missing = |content: &Content| content.length != present << 10;
        assert_eq!(neighbours(&contents, 4, is_missing), [3, 6, 7]);
        assert_eq!(neighbours(&contents, 0, is_missing), [1, 3, 4, 6]);
        assert_eq!(neighbours(&contents, 4, |_| false), [0; 0]);
    }
}
