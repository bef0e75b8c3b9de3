//! Parses SSH public keys. The command line uses this too, so that it sends nothing but public keys.

pub use sandkeeper_statemachine::SshKeyId;
use sandkeeper_statemachine::limits::MAX_SSH_COMMENT_BYTES;
use sandkeeper_statemachine::{Digest, SshPublicKey};
use ssh_key::public::KeyData;
use ssh_key::{Fingerprint, HashAlg, PublicKey, SshSig};

/// The argument of `ssh-keygen -Y sign -n` for a signature that registers a key. It makes the signature useless elsewhere.
pub const SIGNATURE_DOMAIN: &str = "sandkeeper-ssh-key";

/// The longest line: several times the largest key with the longest comment.
const MAX_LINE_BYTES: usize = 8 * 1024;
/// Shorter keys are weak, and the SSH library cannot verify longer ones.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// Why a text is not a usable public key. No message quotes the text, which may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum KeyError {
    #[error("is a private key; use the public key, which is in the file that ends in .pub")]
    Private,
    #[error(
        "is not in OpenSSH's format; convert it with `ssh-keygen -i -f FILE`, and add `-m PKCS8` for a PEM file"
    )]
    OtherFormat,
    #[error("is a certificate, which is not supported; use the plain public key")]
    Certificate,
    #[error("has options or other text before the key, which would not be enforced; remove that text")]
    Options,
    #[error("has more than one key or line; put each key on a line of its own")]
    Several,
    #[error("is longer than {MAX_LINE_BYTES} bytes")]
    TooLong,
    #[error("is not an OpenSSH public key, such as `ssh-ed25519 AAAA... comment`")]
    Malformed,
    #[error("is damaged or cut short; copy the whole key onto one line")]
    Damaged,
    #[error("has an unsupported algorithm; use Ed25519, ECDSA or RSA")]
    Algorithm,
    #[error(
        "is an RSA key of {0} bits, but 2048 to 8192 are required; create one with `ssh-keygen -t ed25519`"
    )]
    RsaSize(usize),
    #[error(
        "has a comment with control characters or more than {MAX_SSH_COMMENT_BYTES} bytes; shorten or remove it"
    )]
    Comment,
}

/// Rejects a text that contains a private key, or a public key of several lines.
pub fn check_format(text: &str) -> Result<(), KeyError> {
    let has_header = |kind: &str| text.lines().any(|line| line.contains("--") && line.contains(kind));
    if has_header("PRIVATE KEY") || text.contains("PuTTY-User-Key-File") {
        Err(KeyError::Private)
    } else if has_header("PUBLIC KEY") {
        Err(KeyError::OtherFormat)
    } else {
        Ok(())
    }
}

/// Parses one line of an OpenSSH public key file.
pub fn parse(text: &str) -> Result<SshPublicKey, KeyError> {
    let line = text.trim_start_matches('\u{feff}').trim();
    check_format(line)?;
    if line.len() > MAX_LINE_BYTES {
        return Err(KeyError::TooLong);
    }
    let words: Vec<_> = line.split_whitespace().collect();
    // Key data starts with the length of the algorithm's name, whose first three bytes are zero.
    let mut starts =
        words.iter().enumerate().filter(|(_, word)| word.starts_with("AAAA")).map(|(index, _)| index);
    match (starts.next(), starts.next()) {
        _ if line.contains(['\n', '\r']) => return Err(KeyError::Several),
        (Some(1), None) => {}
        (Some(2..), None) => return Err(KeyError::Options),
        (Some(_), Some(_)) => return Err(KeyError::Several),
        _ => return Err(KeyError::Malformed),
    }
    let algorithm = words[0];
    let data = words[1];
    let comment = words[2..].join(" ");
    if algorithm.contains("-cert-") {
        return Err(KeyError::Certificate);
    }
    let key = PublicKey::from_openssh(&format!("{algorithm} {data}")).map_err(|_| KeyError::Damaged)?;
    match key.key_data() {
        KeyData::Ed25519(_) | KeyData::Ecdsa(_) | KeyData::SkEd25519(_) | KeyData::SkEcdsaSha2NistP256(_) => {
        }
        KeyData::Rsa(rsa) => {
            let modulus = rsa.n().as_bytes().iter().skip_while(|byte| **byte == 0);
            let unused = modulus.clone().next().map_or(0, |first| first.leading_zeros() as usize);
            let bits = modulus.count() * 8 - unused;
            if !RSA_BITS.contains(&bits) {
                return Err(KeyError::RsaSize(bits));
            }
        }
        _ => return Err(KeyError::Algorithm),
    }
    if comment.len() > MAX_SSH_COMMENT_BYTES || comment.contains(char::is_control) {
        return Err(KeyError::Comment);
    }
    let digest = Digest(key.fingerprint(HashAlg::Sha256).sha256().ok_or(KeyError::Damaged)?);
    Ok(SshPublicKey { digest, algorithm: algorithm.into(), comment: comment.into() })
}

/// Whether `signature` is the output of `ssh-keygen -Y sign` for the name of `namespace`, made with `key`.
pub fn is_signed(key: &SshPublicKey, namespace: &str, signature: &str) -> bool {
    signature.len() <= MAX_LINE_BYTES
        && SshSig::from_pem(signature).is_ok_and(|signature| {
            let signer = PublicKey::from(signature.public_key().clone());
            signer.fingerprint(HashAlg::Sha256).sha256() == Some(key.digest.0)
                && signer.verify(SIGNATURE_DOMAIN, namespace.as_bytes(), &signature).is_ok()
        })
}

/// A key's fingerprint, as `ssh-keygen -l` prints it.
pub(crate) fn fingerprint(digest: &Digest) -> String {
    Fingerprint::Sha256(digest.0).to_string()
}

/// The id of the key with this SHA-256 fingerprint.
pub fn id_of_fingerprint(text: &str) -> Option<SshKeyId> {
    Some(SshKeyId::of(&Digest(text.parse::<Fingerprint>().ok()?.sha256()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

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
