//! SSH public keys, in the types of the state.

pub use sandkeeper_statemachine::SshKeyId;
use sandkeeper_statemachine::{Digest, SshPublicKey};
use sandkeeper_syntax::ssh_key::{self as syntax, ParsedKey};
pub use sandkeeper_syntax::ssh_key::{KeyError, SIGNATURE_DOMAIN, check_format};

/// Parses one line of an OpenSSH public key file.
pub fn parse(text: &str) -> Result<SshPublicKey, KeyError> {
    let ParsedKey { digest, algorithm, comment } = syntax::parse(text)?;
    Ok(SshPublicKey { digest: Digest(digest), algorithm: algorithm.into(), comment: comment.into() })
}

/// Whether `signature` is the output of `ssh-keygen -Y sign` for the name of `namespace`, made with `key`.
pub fn is_signed(key: &SshPublicKey, namespace: &str, signature: &str) -> bool {
    syntax::is_signed(&key.digest.0, namespace, signature)
}

/// A key's fingerprint, as `ssh-keygen -l` prints it.
pub(crate) fn fingerprint(digest: &Digest) -> String {
    syntax::fingerprint(&digest.0)
}

/// The id of the key with this SHA-256 fingerprint.
pub fn id_of_fingerprint(text: &str) -> Option<SshKeyId> {
    Some(SshKeyId::of(&Digest(syntax::from_fingerprint(text)?)))
}

#[cfg(test)]
mod tests {
    use sandkeeper_vocabulary::limits::MAX_SSH_COMMENT_BYTES;

    use super::syntax::MAX_LINE_BYTES;
    use super::*;

    #[test]
    fn clients_spell_an_id_as_the_state_does() {
        let digest = std::array::from_fn(|index| index as u8 * 7);
        let id = SshKeyId::of(&Digest(digest)).to_string();
        assert_eq!(syntax::id(&digest), id);
        assert_eq!(syntax::parse_id(&id.to_uppercase()), Some(id));
    }

    /// Keys from `ssh-keygen`, whose comments are what it prints as their fingerprints.
    const KEYS: &str = include_str!("ssh_key_samples.txt");

    #[test]
    fn supported_keys_have_the_fingerprints_of_openssh() {
        let lines: Vec<_> = KEYS.lines().collect();
        let (good, bad) = lines.split_at(6);
        for line in good {
            let key = parse(line).unwrap();
            assert_eq!(fingerprint(&key.digest), key.comment.as_str());
            assert_eq!(id_of_fingerprint(&key.comment), Some(key.id()));
            assert_eq!(key.id().to_string(), key.digest.to_string()[..16]);
            assert_eq!(parse(&format!("\u{feff} {}\r\n", line.replace(' ', " \t"))), Ok(key));
        }
        let errors: Vec<_> = bad.iter().map(|line| parse(line).unwrap_err()).collect();
        assert_eq!(errors, [KeyError::RsaSize(2047), KeyError::Algorithm, KeyError::Certificate]);
    }

    #[test]
    fn each_mistake_is_named() {
        let key = KEYS.lines().next().unwrap();
        for (text, error) in [
            ("-----BEGIN OPENSSH PRIVATE KEY-----\nb3Blbn".to_owned(), KeyError::Private),
            ("PuTTY-User-Key-File-3: ssh-ed25519".to_owned(), KeyError::Private),
            ("---- BEGIN SSH2 PUBLIC KEY ----\nAAAA".to_owned(), KeyError::OtherFormat),
            (format!("command=\"a b\",no-pty {key}"), KeyError::Options),
            (format!("{key}\n{key}"), KeyError::Several),
            (format!("{key}{key}"), KeyError::Several),
            (key[..40].to_owned(), KeyError::Damaged),
            (key.replace("ssh-ed25519", "ssh-rsa"), KeyError::Damaged),
            (format!("{key} \u{1b}[2J"), KeyError::Comment),
            (format!("{key} {}", "x".repeat(MAX_SSH_COMMENT_BYTES)), KeyError::Comment),
            ("x".repeat(MAX_LINE_BYTES + 1), KeyError::TooLong),
            (String::new(), KeyError::Malformed),
        ] {
            assert_eq!(parse(&text), Err(error), "{text}");
        }
    }

    #[test]
    fn fuzz_ssh_public_keys() {
        let seeds: Vec<_> = KEYS.lines().take(6).map(|line| line.as_bytes().to_vec()).collect();
        test_fuzz::fuzz!("ssh public keys", seeds, |bytes: &[u8]| parse(&String::from_utf8_lossy(bytes))
            .is_ok());
    }
}
