//! How the cluster as a whole is protected: whether it is hardened, and which keys restore its backups.

use serde::{Deserialize, Serialize};

/// The most escrowed keys. The oldest are dropped first; the backups that need them have them too.
pub const MAX_ESCROWED_KEYS: usize = 256;

/// The cluster's record. It exists only once it has been changed, so older states keep their digests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Protection {
    /// Whether machines that join are hardened. None: nobody has decided.
    pub hardened: Option<bool>,
    /// The root certificate whose key the operator has saved, in PEM.
    pub saved_root: Option<String>,
    /// The id of the secrets key that encrypted at the latest escrow.
    pub current_key: Option<String>,
    /// The secrets keys, oldest first. A backup has them, so that a root's key restores it after any rotation.
    pub escrowed_keys: Vec<EscrowedKey>,
}

/// A secrets key that only the private key of a root certificate can decrypt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EscrowedKey {
    /// The id of the secrets key.
    pub key_id: String,
    /// The fingerprint of the root certificate.
    pub root: String,
    /// The encrypted key.
    pub sealed: String,
}

impl EscrowedKey {
    /// `root` is a fingerprint.
    pub fn new(key_id: String, root: String, sealed: String) -> Self {
        Self { key_id, root, sealed }
    }
}

/// A change of [`Protection`], as a command and as its event. Variants are append-only.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ProtectionChange {
    /// See [`Protection::hardened`].
    Hardened(bool),
    /// See [`Protection::saved_root`].
    KeysSaved(String),
    /// A control node's keys, before a backup or a rotation.
    Escrowed {
        /// The node's root certificate, in PEM. It counts as saved if no other does yet.
        own_root: String,
        /// The fingerprints of the roots that still count. The keys for all others are dropped.
        roots: Vec<String>,
        /// See [`Protection::current_key`].
        current_key: String,
        /// The keys that the record lacks.
        keys: Vec<EscrowedKey>,
    },
}

impl Protection {
    /// Whether a secrets key is escrowed for the root with this fingerprint.
    pub fn has_key(&self, key_id: &str, root: &str) -> bool {
        self.escrowed_keys.iter().any(|key| key.key_id == key_id && key.root == root)
    }

    /// The record after a change.
    #[must_use]
    pub fn after(mut self, change: &ProtectionChange) -> Self {
        match change {
            ProtectionChange::Hardened(hardened) => self.hardened = Some(*hardened),
            ProtectionChange::KeysSaved(root) => self.saved_root = Some(root.clone()),
            ProtectionChange::Escrowed { own_root, roots, current_key, keys } => {
                self.saved_root.get_or_insert_with(|| own_root.clone());
                self.current_key = Some(current_key.clone());
                self.escrowed_keys.retain(|key| roots.contains(&key.root));
                for key in keys {
                    if !self.has_key(&key.key_id, &key.root) {
                        self.escrowed_keys.push(key.clone());
                    }
                }
                let excess = self.escrowed_keys.len().saturating_sub(MAX_ESCROWED_KEYS);
                self.escrowed_keys.drain(..excess);
            }
        }
        self
    }
}
