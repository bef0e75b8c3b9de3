//! Parses SSH public keys. The command line uses this too, so that it sends nothing but public keys.

use sandkeeper_vocabulary::limits::MAX_SSH_COMMENT_BYTES;
use ssh_key::public::KeyData;
use ssh_key::{Fingerprint, HashAlg, PublicKey, SshSig};

/// The argument of `ssh-keygen -Y sign -n` for a signature that registers a key. It makes the signature useless elsewhere.
pub const SIGNATURE_DOMAIN: &str = "sandkeeper-ssh-key";

/// The longest line: several times the largest key with the longest comment.
pub const MAX_LINE_BYTES: usize = 8 * 1024;
const ID_BYTES: usize = 8;
/// Shorter keys are weak, and the SSH library cannot verify longer ones.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2048..=8192;

/// The SHA-256 of a key's wire encoding.
pub type KeyDigest = [u8; 32];

/// A public key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedKey {
    pub digest: KeyDigest,
    /// Such as `ssh-ed25519`.
    pub algorithm: String,
    /// The text after the key on its line.
    pub comment: String,
}

/// Why a text is not a usable public key. No message quotes the text, which may be a secret.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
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
pub fn parse(text: &str) -> Result<ParsedKey, KeyError> {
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
    let digest = key.fingerprint(HashAlg::Sha256).sha256().ok_or(KeyError::Damaged)?;
    Ok(ParsedKey { digest, algorithm: algorithm.into(), comment })
}

/// Whether `signature` is the output of `ssh-keygen -Y sign` for the name of `namespace`, made with this key.
pub fn is_signed(key: &KeyDigest, namespace: &str, signature: &str) -> bool {
    signature.len() <= MAX_LINE_BYTES
        && SshSig::from_pem(signature).is_ok_and(|signature| {
            let signer = PublicKey::from(signature.public_key().clone());
            signer.fingerprint(HashAlg::Sha256).sha256() == Some(*key)
                && signer.verify(SIGNATURE_DOMAIN, namespace.as_bytes(), &signature).is_ok()
        })
}

/// A key's fingerprint, as `ssh-keygen -l` prints it.
pub fn fingerprint(key: &KeyDigest) -> String {
    Fingerprint::Sha256(*key).to_string()
}

/// The key with this SHA-256 fingerprint.
pub fn from_fingerprint(text: &str) -> Option<KeyDigest> {
    text.parse::<Fingerprint>().ok()?.sha256()
}

/// A key's id in the API: the first 64 bits of its digest.
pub fn id(key: &KeyDigest) -> String {
    hex::encode(&key[..ID_BYTES])
}

/// The usual spelling of `text`, if it is an id.
pub fn parse_id(text: &str) -> Option<String> {
    hex::decode(text).ok().filter(|id| id.len() == ID_BYTES).map(hex::encode)
}
