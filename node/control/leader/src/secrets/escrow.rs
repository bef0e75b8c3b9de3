//! Puts the secrets keys into the state, encrypted for the cluster's roots, and takes them out of a backup again.

use sandkeeper_pki::{CertificateInfo, Error, escrow, split_certificates};
use sandkeeper_statemachine::{EscrowedKey, Protection, ProtectionChange};

use super::{Keys, KeysError};

/// A key file has at most this many of its keys escrowed, from its top. Each is stored once for up to three roots.
const MAX_KEYS: usize = sandkeeper_statemachine::MAX_ESCROWED_KEYS / 4;

/// The change after which the record has these keys, for the trusted roots in `ca` and for the saved one. `own_root` is the
/// fingerprint of the node's root. None: Sandkeeper has not created that root, so no CA directory has its key.
///
/// # Errors
/// If a certificate is malformed.
pub fn deposit(
    keys: &Keys,
    ca: &str,
    own_root: &str,
    protection: &Protection,
) -> Result<Option<ProtectionChange>, Error> {
    let mut own_pem = None;
    let mut roots = Vec::new();
    let mut missing = Vec::new();
    for pem in split_certificates(ca)?.into_iter().chain(protection.saved_root.clone()) {
        let root = CertificateInfo::from_pem(&pem)?;
        if !root.issued_by_sandkeeper || roots.contains(&root.fingerprint) {
            continue;
        }
        for (id, line) in keys.ids().zip(keys.lines()).take(MAX_KEYS) {
            if !protection.has_key(id, &root.fingerprint) {
                let sealed = escrow::seal(&pem, line)?;
                missing.push(EscrowedKey::new(id.to_owned(), root.fingerprint.clone(), sealed));
            }
        }
        if root.fingerprint == own_root {
            own_pem = Some(pem);
        }
        roots.push(root.fingerprint);
    }
    let current_key = keys.current_id().to_owned();
    Ok(own_pem.map(|own_root| ProtectionChange::Escrowed { own_root, roots, current_key, keys: missing }))
}

/// The text of a key file with the keys of `file`, and those of a backup that one of `root_keys` opens. The key that
/// encrypted at the time of the backup comes first.
///
/// # Errors
/// If `file` is not a key file.
pub fn withdraw_keys(file: &str, protection: &Protection, root_keys: &[String]) -> Result<String, KeysError> {
    let open = |key: &EscrowedKey| root_keys.iter().find_map(|root| escrow::open(root, &key.sealed).ok());
    let opened: Vec<String> = protection.escrowed_keys.iter().rev().filter_map(open).collect();
    let all: Keys = format!("{file}\n{}", opened.join("\n")).parse()?;
    let mut keys: Vec<_> = all.ids().zip(all.lines()).collect();
    keys.sort_by_key(|(id, _)| Some(*id) != protection.current_key.as_deref());
    let mut text = String::new();
    for (_, line) in keys {
        if !text.contains(line) {
            text.extend([line, "\n"]);
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use sandkeeper_pki::{Authority, generate_secrets_key};

    use super::*;

    fn deposited(protection: Protection, file: &str, root: &Authority) -> Protection {
        let keys = file.parse().unwrap();
        let change = deposit(&keys, root.certificate_pem(), &root.info().fingerprint, &protection);
        protection.after(&change.unwrap().unwrap())
    }

    #[test]
    fn the_saved_root_opens_later_keys_until_another_is_saved() {
        let [first, second, third] = [(); 3].map(|()| generate_secrets_key().unwrap());
        let [old, new] = [(); 2].map(|()| Authority::generate("prod").unwrap());
        let protection = deposited(Protection::default(), &first, &old);
        let protection = deposited(protection, &second, &new);
        assert_eq!(withdraw_keys(&first, &protection, &[old.key_pem()]).unwrap(), format!("{second}{first}"));

        let protection = protection.after(&ProtectionChange::KeysSaved(new.certificate_pem().to_owned()));
        let protection = deposited(protection, &third, &new);
        assert_eq!(withdraw_keys(&first, &protection, &[old.key_pem()]).unwrap(), first);
        assert_eq!(
            withdraw_keys(&first, &protection, &[new.key_pem()]).unwrap(),
            format!("{third}{first}{second}")
        );
    }
}
