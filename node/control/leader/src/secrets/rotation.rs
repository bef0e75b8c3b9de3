//! Moves stored values to the key that encrypts now.

use std::collections::BTreeMap;

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Purpose, Reencryption, SealedRecord, SealedValue, State};

use super::keys::{Keys, key_id_of};
use super::{egress, host_key, memory_keys, signing_key};

/// The name under which a build's secrets are encrypted.
pub const BUILD_SECRETS: &str = "build secrets";
/// The most records that are named for one key.
const EXAMPLES: usize = 5;

impl Keys {
    /// The id of the key that encrypts.
    pub fn current_id(&self) -> &str {
        self.ids().next().unwrap_or_default()
    }

    /// These keys and those that the state needs, each with its number of values.
    pub fn usage(&self, state: &State) -> Vec<v1::SecretsKey> {
        let unused = |id: &str| v1::SecretsKey {
            key_id: id.to_owned(),
            current: id == self.current_id(),
            missing: self.ids().all(|known| known != id),
            ..Default::default()
        };
        let mut keys: BTreeMap<_, _> = self.ids().map(|id| (id.to_owned(), unused(id))).collect();
        for record in state.sealed_records() {
            for id in state.sealed_values(&record).into_iter().filter_map(|(_, text)| key_id_of(text)) {
                let key = keys.entry(id.to_owned()).or_insert_with(|| unused(id));
                key.values += 1;
                if !key.current && key.examples.len() < EXAMPLES {
                    key.examples.extend(describe(state, &record));
                    key.examples.dedup();
                }
            }
        }
        keys.into_values().collect()
    }

    /// The values of a record under the current key. None: it has none under another key that can be decrypted.
    pub fn reencrypt(&self, state: &State, record: &SealedRecord) -> Option<Reencryption> {
        let old = state.sealed_values(record);
        let new: Vec<_> =
            old.iter().map(|value| self.reseal(*value).unwrap_or_else(|| value.1.to_owned())).collect();
        let changes = old.iter().zip(&new).any(|((_, old), new)| *old != new.as_str());
        changes.then(|| Reencryption::new(record.clone(), &old, new))
    }

    fn reseal(&self, (purpose, text): SealedValue<'_>) -> Option<String> {
        if self.is_current(text) {
            return None;
        }
        let (namespace, name) = match purpose {
            Purpose::Variable(namespace, name) => (namespace.as_str(), name.to_owned()),
            Purpose::Secret(namespace, name) => (namespace.as_str(), egress::qualified(name)),
            Purpose::Build(namespace) => (namespace.as_str(), BUILD_SECRETS.to_owned()),
            Purpose::Authority => ("", egress::AUTHORITY.to_owned()),
            Purpose::Memory => ("", memory_keys::NAME.to_owned()),
            Purpose::SigningKey => ("", signing_key::NAME.to_owned()),
            Purpose::HostKey => ("", host_key::NAME.to_owned()),
        };
        // The old text stands in for the request, so exactly the texts that were equal stay equal. The cluster's own keys
        // are sealed without a request.
        let request = if namespace.is_empty() { "" } else { text };
        Some(self.seal(namespace, request, &name, &self.open(namespace, &name, text).ok()?))
    }
}

fn describe(state: &State, record: &SealedRecord) -> Option<String> {
    Some(match record {
        SealedRecord::Sandbox(id) => format!("sandbox {}", state.sandbox(id)?.spec.name),
        SealedRecord::Template(name) => format!("template {name}"),
        SealedRecord::Build(namespace, id) => format!("build {namespace}/{id}"),
        SealedRecord::Secret(namespace, name) => format!("secret {namespace}/{name}"),
        SealedRecord::Authority(_) => egress::AUTHORITY.to_owned(),
        SealedRecord::Memory(id) => format!("memory on {}", state.volume(id)?.name),
        SealedRecord::SigningKey(token) => format!("signing key of token {token}"),
        SealedRecord::HostKey => "SSH host key".to_owned(),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use sandkeeper_statemachine::{Label, SshHostKey};

    use super::*;
    use crate::secrets::Secrets;

    fn reseal(purpose: Purpose<'_>, text: &str) -> String {
        let new = Secrets::with_keys(&[2, 1]).keys().unwrap().reseal((purpose, text)).unwrap();
        assert_eq!(new.len(), text.len());
        new
    }

    #[test]
    fn the_clusters_own_keys_become_what_the_new_key_would_have_sealed() {
        let sealed = |key| {
            let secrets = Secrets::with_keys(&[key]);
            let SshHostKey::Sealed(host_key) = secrets.seal_host_key([7; 32]) else { panic!() };
            let memory = memory_keys::unsealed(&v1::SavedMemory { key: vec![7; 32], ..Default::default() });
            [
                (Purpose::HostKey, host_key),
                (Purpose::SigningKey, secrets.seal_signing_key(&[7; 32]).unwrap()),
                (Purpose::Memory, secrets.seal_memory(memory).key),
            ]
        };
        assert_eq!(sealed(1).map(|(purpose, text)| (purpose, reseal(purpose, &text))), sealed(2));
    }

    #[test]
    fn equal_values_of_different_requests_stay_indistinguishable() {
        let old = Secrets::with_keys(&[1]).keys().unwrap();
        let namespace = Label::default_name();
        let [first, copy, other] = ["1", "1", "2"].map(|request| {
            reseal(Purpose::Build(&namespace), &old.seal("default", request, BUILD_SECRETS, "hunter2"))
        });
        assert!(first == copy && first != other);
        assert_eq!(Secrets::with_keys(&[2]).open("default", BUILD_SECRETS, &other).unwrap(), "hunter2");
    }
}
