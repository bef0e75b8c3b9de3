//! Merges sorted iterators.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The items of ascending iterators, in ascending order. Equal items are all kept.
pub(in crate::state) fn merged<T: Ord, I: Iterator<Item = T>>(
    streams: impl IntoIterator<Item = I>,
) -> impl Iterator<Item = T> {
    let mut streams: Vec<I> = streams.into_iter().collect();
    // The heap has the next item of each stream. `Reverse` makes it yield the smallest first.
    let pull = |(index, stream): (usize, &mut I)| Some(Reverse((stream.next()?, index)));
    let mut heads: BinaryHeap<_> = streams.iter_mut().enumerate().filter_map(pull).collect();
    std::iter::from_fn(move || {
        let Reverse((item, index)) = heads.pop()?;
        if let Some(next) = streams[index].next() {
            heads.push(Reverse((next, index)));
        }
        Some(item)
    })
}
