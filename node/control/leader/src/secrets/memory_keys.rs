//! The keys of memory images. An agent draws one for each image, and the state keeps it, so the volume store alone never
//! reveals a guest's memory. With a secrets key, neither do the state and its backups.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::SavedMemory;

use super::keys::is_sealed;
use super::{DecryptError, Secrets};

/// A fork may be in another namespace, so these keys are bound to none. No variable has this name.
pub(super) const NAME: &str = "=memory";

/// Decodes an agent's report.
pub(crate) fn unsealed(wire: &v1::SavedMemory) -> SavedMemory {
    SavedMemory { machine: wire.machine.as_str().into(), key: URL_SAFE_NO_PAD.encode(&wire.key) }
}

impl Secrets {
    /// Encrypts the key, if this node has a secrets key.
    pub(crate) fn seal_memory(&self, memory: SavedMemory) -> SavedMemory {
        match self.keys() {
            Some(keys) => SavedMemory { key: keys.seal("", "", NAME, &memory.key), ..memory },
            None => memory,
        }
    }

    /// What an agent needs to restore the memory. The error is the reason why the sandbox cannot start.
    pub(crate) fn open_memory(&self, memory: &SavedMemory) -> Result<v1::SavedMemory, DecryptError> {
        let text = if is_sealed(&memory.key) {
            self.keys().and_then(|keys| keys.open("", NAME, &memory.key).ok())
        } else {
            Some(memory.key.clone())
        };
        let key = text.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok()).ok_or_else(|| {
            let why = format!(
                "control node {} lacks the secrets key that it was saved under; add that key \
                 to every control node and run `sandkeeper resume`, or discard the memory with `sandkeeper start --cold`",
                self.node
            );
            DecryptError::new("its saved memory", why)
        })?;
        Ok(v1::SavedMemory { machine: memory.machine.to_string(), key })
    }
}
