//! A value with its digest.

use std::ops::Deref;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::encoding::digest_of;
use crate::values::ids::Digest;

/// An immutable value that is hashed when that is first needed. Most sandboxes in a long log are never hashed. It is encoded
/// as the value followed by the digest.
#[derive(Clone, Debug)]
pub struct Hashed<T> {
    value: T,
    digest: CachedDigest,
}

/// A digest that is set at most once. It stands in for `OnceLock<Digest>`, whose flag would make a sandbox's record too
/// large. It counts as unset while any word is 0. All writers store the same words, so their order does not matter.
#[derive(Debug, Default)]
struct CachedDigest([AtomicU64; 4]);

impl CachedDigest {
    fn get(&self) -> Option<Digest> {
        let words = self.0.each_ref().map(|word| word.load(Relaxed));
        let bytes = words.map(u64::to_ne_bytes).as_flattened().try_into().ok()?;
        (!words.contains(&0)).then_some(Digest(bytes))
    }

    fn set(&self, digest: Digest) {
        for (word, bytes) in self.0.iter().zip(digest.0.as_chunks().0) {
            word.store(u64::from_ne_bytes(*bytes), Relaxed);
        }
    }
}

impl Clone for CachedDigest {
    fn clone(&self) -> Self {
        Self(self.0.each_ref().map(|word| word.load(Relaxed).into()))
    }
}

impl<T: Serialize> Hashed<T> {
    pub(crate) fn new(value: T) -> Self {
        Self { value, digest: CachedDigest::default() }
    }

    pub(crate) fn digest(&self) -> Digest {
        self.digest.get().unwrap_or_else(|| {
            let digest = digest_of(&self.value);
            self.digest.set(digest);
            digest
        })
    }

    /// Whether the digest matches the value. One that was decoded is not verified until this is called.
    pub(crate) fn is_consistent(&self) -> bool {
        self.digest() == digest_of(&self.value)
    }

    /// Mutable access that keeps the digest. The caller may only replace parts of the value with equal ones, as interning does.
    pub(crate) fn value_mut_keeping_digest(&mut self) -> &mut T {
        &mut self.value
    }
}

impl<T> Deref for Hashed<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

impl<T: PartialEq> PartialEq for Hashed<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: Eq> Eq for Hashed<T> {}

impl<T: Serialize> Serialize for Hashed<T> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        (&self.value, self.digest()).serialize(to)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for Hashed<T> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let (value, decoded) = <(T, Digest)>::deserialize(from)?;
        let digest = CachedDigest::default();
        digest.set(decoded);
        Ok(Self { value, digest })
    }
}
