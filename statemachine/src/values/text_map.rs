//! A small string map for labels and environment variables.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize, Serializer};
use smol_str::SmolStr;

/// A compact immutable map, because there may be millions of them and a `BTreeMap` takes half a kilobyte for a single
/// entry. It is encoded like a `BTreeMap`. Clones share their strings.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(from = "Vec<(SmolStr, SmolStr)>")]
pub struct TextMap(
    /// None if it is empty. The box makes the pointer thin, which keeps a sandbox's record within its size class.
    Option<Arc<Box<Entries>>>,
);

/// Sorted by name, without duplicates.
type Entries = [(SmolStr, SmolStr)];

/// The labels of a sandbox or an agent.
pub type Labels = TextMap;

impl TextMap {
    fn entries(&self) -> &Entries {
        self.0.as_ref().map_or(&[], |entries| entries)
    }

    /// Whether it has every pair of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        other.iter().all(|(name, text)| self.get(name) == Some(text))
    }

    /// The approximate memory use of the strings, in bytes.
    pub fn text_bytes(&self) -> usize {
        self.iter().map(|(name, text)| name.len() + text.len()).sum()
    }

    /// Creates an empty map.
    pub fn new() -> Self {
        Self::default()
    }

    /// The value for a name.
    pub fn get(&self, name: &str) -> Option<&str> {
        let at = self.entries().binary_search_by(|(known, _)| (**known).cmp(name)).ok()?;
        Some(&self.entries()[at].1)
    }

    /// All names and values, by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&str, &str)> + Clone {
        self.entries().iter().map(|(name, text)| (&**name, &**text))
    }

    /// The number of entries.
    pub fn len(&self) -> usize {
        self.entries().len()
    }

    /// Inserts or replaces an entry.
    #[cfg(test)]
    pub(crate) fn insert(&mut self, name: String, text: String) {
        let all = self.entries().iter().cloned();
        *self = all.chain([(name.into(), text.into())]).collect();
    }

    /// Whether the map is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }
}

impl Serialize for TextMap {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        self.entries().serialize(to)
    }
}

impl fmt::Debug for TextMap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl From<Vec<(SmolStr, SmolStr)>> for TextMap {
    /// If a name is repeated, the last value wins.
    fn from(mut texts: Vec<(SmolStr, SmolStr)>) -> Self {
        if !texts.is_sorted_by(|a, b| a.0 < b.0) {
            texts.reverse();
            texts.sort_by(|a, b| a.0.cmp(&b.0));
            texts.dedup_by(|a, b| a.0 == b.0);
        }
        // Most maps are empty, and the default does not allocate.
        if texts.is_empty() { Self::default() } else { Self(Some(Arc::new(texts.into()))) }
    }
}

impl<N: Into<SmolStr>, T: Into<SmolStr>> FromIterator<(N, T)> for TextMap {
    fn from_iter<I: IntoIterator<Item = (N, T)>>(texts: I) -> Self {
        texts.into_iter().map(|(name, text)| (name.into(), text.into())).collect::<Vec<_>>().into()
    }
}

impl<N: Into<SmolStr>, T: Into<SmolStr>, const COUNT: usize> From<[(N, T); COUNT]> for TextMap {
    fn from(texts: [(N, T); COUNT]) -> Self {
        texts.into_iter().collect()
    }
}

impl From<BTreeMap<String, String>> for TextMap {
    fn from(texts: BTreeMap<String, String>) -> Self {
        texts.into_iter().collect()
    }
}

impl From<&TextMap> for BTreeMap<String, String> {
    fn from(texts: &TextMap) -> Self {
        // Avoids `collect`, which would sort the entries again in a vector.
        let mut map = Self::new();
        map.extend(texts.iter().map(|(name, text)| (name.to_owned(), text.to_owned())));
        map
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Stored data was written as a `BTreeMap`, so the encoding must match too.
        #[test]
        fn behaves_and_encodes_like_a_btree_map(
            texts in proptest::collection::vec(("[a-c]{0,2}", "[a-z]{0,3}"), 0..8),
            others in proptest::collection::vec(("[a-c]{0,2}", "[a-z]{0,3}"), 0..8),
        ) {
            let config = bincode::config::standard();
            let map: BTreeMap<String, String> = texts.iter().cloned().collect();
            let ours: TextMap = texts.into_iter().collect();
            prop_assert_eq!(&BTreeMap::from(&ours), &map);
            prop_assert_eq!((ours.len(), ours.is_empty()), (map.len(), map.is_empty()));
            for name in ["", "a", "bc", "d"] {
                prop_assert_eq!(ours.get(name), map.get(name).map(String::as_str));
            }
            let encoded = bincode::serde::encode_to_vec(&ours, config).unwrap();
            prop_assert_eq!(&encoded, &bincode::serde::encode_to_vec(&map, config).unwrap());
            let (decoded, _): (TextMap, usize) = bincode::serde::decode_from_slice(&encoded, config).unwrap();
            prop_assert_eq!(&decoded, &ours);
            let other: BTreeMap<String, String> = others.into_iter().collect();
            prop_assert_eq!(ours.cmp(&TextMap::from(other.clone())), map.cmp(&other));
        }
    }
}
