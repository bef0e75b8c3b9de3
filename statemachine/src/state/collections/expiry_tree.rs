//! A persistent B+ tree of byte strings that expire.
//!
//! A leaf stores its items back to back in one allocation, so an item needs no pointer and no spare slot. A branch stores
//! the earliest expiry below each child, so the next item to expire is found without a second index. Keys are compared
//! and never hashed: no choice of keys unbalances the tree.

use std::sync::{Arc, OnceLock};

use smallvec::SmallVec;

use crate::values::ids::Timestamp;

/// A larger leaf is split, unless it has a single item. Every change copies a leaf.
const LEAF_BYTES: usize = 1_536;
/// A branch with more children is split.
const BRANCH_CHILDREN: usize = 16;
/// An item starts with its expiry (8 bytes), the length of its key (1) and that of its value (3).
const HEADER_BYTES: usize = 12;
/// The expiry of an empty tree.
const NEVER: Timestamp = Timestamp(i64::MAX);

/// An owned key.
pub(in crate::state) type Key = SmallVec<u8, 24>;

/// A key of less than 256 bytes, with a value of less than 16 MiB.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::state) struct Item<'a> {
    pub key: &'a [u8],
    pub expires: Timestamp,
    pub value: &'a [u8],
}

impl<'a> Item<'a> {
    /// Its size in a leaf.
    pub(in crate::state) fn bytes(&self) -> usize {
        HEADER_BYTES + self.key.len() + self.value.len()
    }

    fn header(&self) -> [u8; HEADER_BYTES] {
        let lengths = u32::try_from(self.value.len() << 8).expect("limits keep values short")
            | u32::from(u8::try_from(self.key.len()).expect("limits keep keys short"));
        let mut header = [0; HEADER_BYTES];
        header[..8].copy_from_slice(&self.expires.0.to_le_bytes());
        header[8..].copy_from_slice(&lengths.to_le_bytes());
        header
    }

    /// Takes an item from the start of `rest`.
    fn read(rest: &mut &'a [u8]) -> Option<Self> {
        let (expires, tail) = rest.split_first_chunk::<8>()?;
        let (lengths, tail) = tail.split_first_chunk::<4>()?;
        let (key, tail) = tail.split_at(usize::from(lengths[0]));
        let (value, tail) = tail.split_at((u32::from_le_bytes(*lengths) >> 8) as usize);
        *rest = tail;
        Some(Self { key, expires: Timestamp(i64::from_le_bytes(*expires)), value })
    }
}

/// A tree or a subtree, whose items decode to `T`. Cloning is O(1).
#[derive(Clone, Debug)]
pub(in crate::state) struct ExpiryTree<T> {
    earliest: Timestamp,
    node: Node<T>,
}

#[derive(Clone, Debug)]
enum Node<T> {
    Leaf(Arc<Leaf<T>>),
    Branch(Arc<Branch<T>>),
}

/// Only the root may be empty.
#[derive(Debug)]
struct Leaf<T> {
    encoded: Box<[u8]>,
    /// See [`ExpiryTree::get_decoded`].
    decoded: OnceLock<Box<[T]>>,
}

/// An inner node of the tree. It has at least two children, all of the same height.
#[derive(Clone, Debug)]
struct Branch<T> {
    /// The lower bound of each child after the first. These rarely change, so copies share them.
    bounds: Arc<[Key]>,
    children: Vec<ExpiryTree<T>>,
}

impl<T> Leaf<T> {
    fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let mut rest = &*self.encoded;
        std::iter::from_fn(move || Item::read(&mut rest))
    }

    /// The bytes of the items below `key`, and of those above it.
    fn around(&self, key: &[u8]) -> (&[u8], &[u8]) {
        let below = self.items().take_while(|item| item.key < key).map(|item| item.bytes()).sum();
        let (before, rest) = self.encoded.split_at(below);
        let mut after = rest;
        match Item::read(&mut after) {
            Some(item) if item.key == key => (before, after),
            _ => (before, rest),
        }
    }
}

impl<T: Clone> Branch<T> {
    fn position(&self, key: &[u8]) -> usize {
        self.bounds.partition_point(|bound| bound.as_slice() <= key)
    }

    fn earliest(&self) -> Timestamp {
        self.children.iter().map(|child| child.earliest).min().unwrap_or(NEVER)
    }

    /// Merges a child that has become too small with a neighbour, and splits one that is too large.
    fn rebalance(&mut self, mut at: usize, has_shrunk: bool) {
        if has_shrunk && self.children[at].is_small() {
            at = at.saturating_sub(1);
            let mut bounds = self.bounds.to_vec();
            let right = self.children.remove(at + 1);
            self.children[at] = self.children[at].joined(bounds.remove(at), &right);
            self.bounds = bounds.into();
        }
        if let Some((left, bound, right)) = self.children[at].halves() {
            self.children[at] = left;
            self.children.insert(at + 1, right);
            let mut bounds = self.bounds.to_vec();
            bounds.insert(at, bound);
            self.bounds = bounds.into();
        }
    }
}

impl<T: Clone> ExpiryTree<T> {
    fn leaf(parts: &[&[u8]]) -> Self {
        let leaf = Leaf { encoded: parts.concat().into_boxed_slice(), decoded: OnceLock::new() };
        let earliest = leaf.items().map(|item| item.expires).min().unwrap_or(NEVER);
        Self { earliest, node: Node::Leaf(Arc::new(leaf)) }
    }

    fn branch(bounds: &[Key], children: Vec<Self>) -> Self {
        let branch = Branch { bounds: bounds.into(), children };
        Self { earliest: branch.earliest(), node: Node::Branch(Arc::new(branch)) }
    }

    fn leaf_of(&self, key: &[u8]) -> &Leaf<T> {
        match &self.node {
            Node::Leaf(leaf) => leaf,
            Node::Branch(branch) => branch.children[branch.position(key)].leaf_of(key),
        }
    }

    pub(in crate::state) fn get(&self, key: &[u8]) -> Option<Item<'_>> {
        self.leaf_of(key).items().find(|item| item.key == key)
    }

    /// Borrows the decoded form of an item. All items of its leaf stay decoded in memory until the leaf changes.
    pub(in crate::state) fn get_decoded(&self, key: &[u8], decode: impl Fn(Item<'_>) -> T) -> Option<&T> {
        let leaf = self.leaf_of(key);
        let at = leaf.items().position(|item| item.key == key)?;
        leaf.decoded.get_or_init(|| leaf.items().map(decode).collect()).get(at)
    }

    /// The earliest expiry, unless the tree is empty.
    pub(in crate::state) fn next_expiry(&self) -> Option<Timestamp> {
        let is_empty = matches!(&self.node, Node::Leaf(leaf) if leaf.encoded.is_empty());
        (!is_empty).then_some(self.earliest)
    }

    /// The item that expires first. Of several, it is the one with the lowest key.
    pub(in crate::state) fn first_to_expire(&self) -> Option<Item<'_>> {
        match &self.node {
            Node::Leaf(leaf) => leaf.items().find(|item| item.expires == self.earliest),
            Node::Branch(branch) => {
                branch.children.iter().find(|child| child.earliest == self.earliest)?.first_to_expire()
            }
        }
    }

    /// All items, by key.
    pub(in crate::state) fn items(&self) -> impl Iterator<Item = Item<'_>> {
        let mut pending = vec![self];
        let leaves = std::iter::from_fn(move || {
            loop {
                match &pending.pop()?.node {
                    Node::Leaf(leaf) => return Some(&**leaf),
                    Node::Branch(branch) => pending.extend(branch.children.iter().rev()),
                }
            }
        });
        leaves.flat_map(Leaf::items)
    }

    /// Inserts or replaces the item with this key, or removes it if `item` is `None`.
    pub(in crate::state) fn set(&mut self, key: &[u8], item: Option<Item<'_>>) {
        self.set_below(key, item);
        if let Some((left, bound, right)) = self.halves() {
            *self = Self::branch(&[bound], vec![left, right]);
        } else if let Node::Branch(branch) = &self.node
            && let [only] = branch.children.as_slice()
        {
            *self = only.clone();
        }
    }

    /// Like [`Self::set`], but may leave this node too small or too large.
    fn set_below(&mut self, key: &[u8], item: Option<Item<'_>>) {
        match &mut self.node {
            Node::Leaf(leaf) => {
                let (before, after) = leaf.around(key);
                *self = match item {
                    Some(item) => Self::leaf(&[before, &item.header(), item.key, item.value, after]),
                    None => Self::leaf(&[before, after]),
                };
            }
            Node::Branch(branch) => {
                let branch = Arc::make_mut(branch);
                let at = branch.position(key);
                branch.children[at].set_below(key, item);
                branch.rebalance(at, item.is_none());
                self.earliest = branch.earliest();
            }
        }
    }

    fn is_small(&self) -> bool {
        match &self.node {
            Node::Leaf(leaf) => leaf.encoded.len() < LEAF_BYTES / 3,
            Node::Branch(branch) => branch.children.len() < BRANCH_CHILDREN / 3,
        }
    }

    fn joined(&self, bound: Key, right: &Self) -> Self {
        match (&self.node, &right.node) {
            (Node::Leaf(left), Node::Leaf(right)) => Self::leaf(&[&left.encoded, &right.encoded]),
            (Node::Branch(left), Node::Branch(right)) => Self::branch(
                &[&left.bounds[..], &[bound][..], &right.bounds[..]].concat(),
                [&left.children[..], &right.children[..]].concat(),
            ),
            _ => unreachable!("siblings have the same height"),
        }
    }

    /// The halves of a node that is too large, and the lower bound of the second.
    fn halves(&self) -> Option<(Self, Key, Self)> {
        match &self.node {
            Node::Leaf(leaf) if leaf.encoded.len() > LEAF_BYTES => {
                let ends = leaf.items().scan(0_usize, |end, item| {
                    *end += item.bytes();
                    Some(*end)
                });
                let cuts = ends.zip(leaf.items().skip(1));
                let (cut, first) = cuts.min_by_key(|(cut, _)| cut.abs_diff(leaf.encoded.len() / 2))?;
                let (left, right) = leaf.encoded.split_at(cut);
                Some((Self::leaf(&[left]), Key::from(first.key), Self::leaf(&[right])))
            }
            Node::Branch(branch) if branch.children.len() > BRANCH_CHILDREN => {
                let cut = branch.children.len() / 2;
                Some((
                    Self::branch(&branch.bounds[..cut - 1], branch.children[..cut].to_vec()),
                    branch.bounds[cut - 1].clone(),
                    Self::branch(&branch.bounds[cut..], branch.children[cut..].to_vec()),
                ))
            }
            _ => None,
        }
    }
}

impl<T: Clone> Default for ExpiryTree<T> {
    fn default() -> Self {
        Self::leaf(&[])
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Checks the shape of a tree, and returns its height.
    fn height(tree: &ExpiryTree<usize>) -> usize {
        let Node::Branch(branch) = &tree.node else { return 1 };
        assert!((2..=BRANCH_CHILDREN).contains(&branch.children.len()));
        let heights: Vec<_> = branch.children.iter().map(height).collect();
        assert!(heights.iter().all(|height| *height == heights[0]));
        assert!(branch.children.iter().all(|child| child.next_expiry().is_some()));
        heights[0] + 1
    }

    #[test]
    fn it_matches_a_sorted_map_and_stays_balanced_for_any_order_of_keys() {
        // Ascending, descending and scattered keys.
        for step in [1, u32::MAX, 0x9e37_79b9] {
            let mut tree = ExpiryTree::<usize>::default();
            let mut model = BTreeMap::new();
            for number in 0..6_000_u32 {
                let key = (number % 5_000).wrapping_mul(step).to_be_bytes();
                let length = if number % 97 == 0 { 3 * LEAF_BYTES } else { number as usize % 200 };
                let expires = if number % 13 == 0 { NEVER } else { Timestamp(i64::from(number * 7 % 500)) };
                let value = vec![number as u8; length];
                tree.set(&key, Some(Item { key: &key, expires, value: &value }));
                model.insert(key, (expires, value));
            }
            assert!((3..=5).contains(&height(&tree)));
            let copy = tree.clone();
            let by_key =
                || model.iter().map(|(key, (expires, value))| Item { key, expires: *expires, value });
            let mut by_expiry: Vec<_> = by_key().collect();
            by_expiry.sort_by_key(|item| item.expires);
            for (number, item) in by_expiry.into_iter().enumerate() {
                assert_eq!((tree.first_to_expire(), tree.get(item.key)), (Some(item), Some(item)));
                assert_eq!(tree.get_decoded(item.key, |found| found.value.len()), Some(&item.value.len()));
                tree.set(item.key, None);
                assert_eq!(tree.get(item.key), None);
                assert!(number % 100 > 0 || height(&tree) <= 5);
            }
            assert_eq!((tree.next_expiry(), height(&tree)), (None, 1));
            assert!(copy.items().eq(by_key()));
        }
    }
}
