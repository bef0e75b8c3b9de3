//! Deterministic authenticated encryption of secret variables.
//!
//! The construction follows SIV (RFC 5297). An HMAC over the request and the value is the message's salt. The salt
//! selects a key that encrypts only this message, with ChaCha20-Poly1305. A retried request therefore gets the same
//! sealed text on every node, and nobody without the key can test a guess.
//!
//! Sealed text is stored, so its format must not change: `v1.KEY_ID.BASE64URL(salt, ciphertext, tag)`.

use std::str::FromStr;

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac::{self, HMAC_SHA256};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

const VERSION: &str = "v1";
const KEY_BYTES: usize = 32;
const ID_BYTES: usize = 6;
const SALT_BYTES: usize = 16;
/// A value is padded with NUL, which it cannot contain, to a multiple of this length.
const BLOCK_BYTES: usize = 64;

/// The keys of a key file. The first one encrypts, and all decrypt.
pub struct Keys {
    first: Key,
    older: Vec<Key>,
}

struct Key {
    id: String,
    /// The key as its file has it.
    line: String,
    /// Derives a message's salt.
    salts: hmac::Key,
    /// Derives a message's key from its salt.
    messages: hmac::Key,
}

/// Why sealed text could not be decrypted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum OpenError {
    /// The key with this id is missing.
    UnknownKey(String),
    /// The text is damaged, or was sealed for another namespace or name.
    Invalid,
}

/// Why a text is not a key file. It never quotes the text.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeysError {
    #[error("it contains no key")]
    Empty,
    #[error("line {0} is not {KEY_BYTES} bytes in base64")]
    Line(usize),
}

impl From<KeysError> for String {
    fn from(error: KeysError) -> Self {
        error.to_string()
    }
}

impl FromStr for Keys {
    type Err = KeysError;

    /// Parses a key file.
    fn from_str(text: &str) -> Result<Self, KeysError> {
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim).zip(1..);
        let mut keys =
            lines.filter(|(line, _)| !line.is_empty() && !line.starts_with('#')).map(|(line, number)| {
                let bytes = STANDARD.decode(line).ok().filter(|bytes| bytes.len() == KEY_BYTES);
                let key = bytes.map(|bytes| Key::derive(&bytes));
                key.ok_or(KeysError::Line(number))
            });
        let first = keys.next().ok_or(KeysError::Empty)??;
        Ok(Self { first, older: keys.collect::<Result<_, _>>()? })
    }
}

impl Keys {
    /// The ids of all keys, starting with the one that encrypts.
    pub fn ids(&self) -> impl Iterator<Item = &str> {
        self.all().map(|key| key.id.as_str())
    }

    /// The keys as their file has them, in the order of [`Self::ids`].
    pub fn lines(&self) -> impl Iterator<Item = &str> {
        self.all().map(|key| key.line.as_str())
    }

    /// Whether a text was sealed with the key that encrypts now.
    pub(super) fn is_current(&self, sealed: &str) -> bool {
        split(sealed).is_some_and(|(id, _)| id == self.first.id)
    }

    fn all(&self) -> impl Iterator<Item = &Key> {
        [&self.first].into_iter().chain(&self.older)
    }

    /// Encrypts a value without NUL. The same arguments give the same text.
    pub fn seal(&self, namespace: &str, request: &str, name: &str, value: &str) -> String {
        let key = &self.first;
        let mac = hmac::sign(&key.salts, &joined(&[namespace, request, name, value]));
        let salt = &mac.as_ref()[..SALT_BYTES];
        let mut data = value.as_bytes().to_vec();
        data.resize(value.len().max(1).next_multiple_of(BLOCK_BYTES), 0);
        let (cipher, nonce) = key.for_message(salt);
        cipher
            .seal_in_place_append_tag(nonce, Aad::from(joined(&[namespace, name])), &mut data)
            .expect("a value is far shorter than the cipher's limit");
        format!("{VERSION}.{}.{}", key.id, URL_SAFE_NO_PAD.encode([salt, &data].concat()))
    }

    /// Decrypts the variable `name` of a sandbox in `namespace`.
    pub(super) fn open(&self, namespace: &str, name: &str, sealed: &str) -> Result<String, OpenError> {
        let (id, payload) = split(sealed).ok_or(OpenError::Invalid)?;
        let key = self.all().find(|key| key.id == id).ok_or_else(|| OpenError::UnknownKey(id.to_owned()))?;
        let mut payload = URL_SAFE_NO_PAD.decode(payload).map_err(|_| OpenError::Invalid)?;
        let (salt, data) = payload.split_at_mut_checked(SALT_BYTES).ok_or(OpenError::Invalid)?;
        let (cipher, nonce) = key.for_message(salt);
        let padded = cipher.open_in_place(nonce, Aad::from(joined(&[namespace, name])), data);
        let value = padded.ok().and_then(|padded| str::from_utf8(padded).ok()).ok_or(OpenError::Invalid)?;
        Ok(value.trim_end_matches('\0').to_owned())
    }
}

impl Key {
    fn derive(bytes: &[u8]) -> Self {
        let root = hmac::Key::new(HMAC_SHA256, bytes);
        let derive = |purpose: &str| hmac::sign(&root, purpose.as_bytes());
        Self {
            id: hex::encode(&derive("sandkeeper secrets id").as_ref()[..ID_BYTES]),
            line: STANDARD.encode(bytes),
            salts: hmac::Key::new(HMAC_SHA256, derive("sandkeeper secrets salt").as_ref()),
            messages: hmac::Key::new(HMAC_SHA256, derive("sandkeeper secrets message").as_ref()),
        }
    }

    /// The nonce can be constant, because each key encrypts one message.
    fn for_message(&self, salt: &[u8]) -> (LessSafeKey, Nonce) {
        let key = UnboundKey::new(&CHACHA20_POLY1305, hmac::sign(&self.messages, salt).as_ref())
            .expect("a SHA-256 tag has the length of a ChaCha20 key");
        (LessSafeKey::new(key), Nonce::assume_unique_for_key([0; NONCE_LEN]))
    }
}

/// Whether a text has the form of a sealed value.
pub fn is_sealed(text: &str) -> bool {
    split(text).is_some()
}

/// The id of the key that a text was sealed with.
pub fn key_id_of(sealed: &str) -> Option<&str> {
    split(sealed).map(|(id, _)| id)
}

/// The key id and the payload of sealed text.
fn split(sealed: &str) -> Option<(&str, &str)> {
    let parts = sealed.strip_prefix(VERSION)?.strip_prefix('.')?.split_once('.');
    parts.filter(|(id, _)| id.len() == 2 * ID_BYTES)
}

/// Joins texts with their lengths, so that no two lists give the same bytes.
fn joined(texts: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for text in texts {
        bytes.extend((text.len() as u64).to_be_bytes());
        bytes.extend(text.as_bytes());
    }
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(seeds: &[u8]) -> Keys {
        let lines: Vec<_> = seeds.iter().map(|seed| STANDARD.encode([*seed; KEY_BYTES])).collect();
        lines.join("\r\n").parse().unwrap()
    }

    #[test]
    fn the_stored_format_does_not_change() {
        let stored = "v1.ba0db4c52009.MxthIEyYjNoHsKjd0prk__3-ZEmU42G0hoLT0ai-KNLWMu74Ik089Lzz_PeMdxO_\
            8ObByzcncBUrvun4kDUK0LmQKTTOF0UBvgLXlo_EUv8dZOt0Q-whsPiixPYNSkcL";
        assert_eq!(keys(&[1]).seal("team", "request-1", "TOKEN", "hunter2"), stored);
        assert_eq!(keys(&[1]).open("team", "TOKEN", stored).unwrap(), "hunter2");
    }

    #[test]
    fn every_argument_changes_the_text() {
        let keys = keys(&[1]);
        let first = keys.seal("a", "b", "c", "d");
        for [namespace, request, name, value] in [
            ["x", "b", "c", "d"],
            ["a", "x", "c", "d"],
            ["a", "b", "x", "d"],
            ["a", "b", "c", "x"],
            ["a", "bc", "", "d"],
        ] {
            assert_ne!(keys.seal(namespace, request, name, value)[..32], first[..32]);
        }
    }

    #[test]
    fn values_survive_and_short_ones_have_one_length() {
        let keys = keys(&[1]);
        let seal = |value: &str| keys.seal("team", "1", "A", value);
        for value in ["", "ä\n=\"", &"x".repeat(64), &"x".repeat(65_000)] {
            assert_eq!(keys.open("team", "A", &seal(value)).unwrap(), value);
        }
        assert_eq!(seal("").len(), seal(&"x".repeat(64)).len());
    }

    #[test]
    fn a_moved_or_damaged_secret_does_not_open() {
        let keys = keys(&[1]);
        let sealed = keys.seal("team", "1", "A", "value");
        assert_eq!(keys.open("other", "A", &sealed), Err(OpenError::Invalid));
        assert_eq!(keys.open("team", "B", &sealed), Err(OpenError::Invalid));
        for end in 0..sealed.len() {
            assert!(keys.open("team", "A", &sealed[..end]).is_err(), "cut at {end}");
        }
    }

    #[test]
    fn later_keys_only_decrypt() {
        let old = keys(&[1]);
        let both = keys(&[2, 1]);
        assert_eq!(both.open("team", "A", &old.seal("team", "1", "A", "value")).unwrap(), "value");
        let missing = OpenError::UnknownKey(both.first.id.clone());
        assert_eq!(old.open("team", "A", &both.seal("team", "1", "A", "value")), Err(missing));
    }

    #[test]
    fn an_invalid_file_is_reported_by_line() {
        let error = |text: &str| text.parse::<Keys>().err().unwrap().to_string();
        assert_eq!(error("# none\n\n"), "it contains no key");
        let text = format!("{}\n\n{}\n", STANDARD.encode([1; 32]), STANDARD.encode([1; 31]));
        assert_eq!(error(&text), "line 3 is not 32 bytes in base64");
    }

    #[test]
    fn fuzz_sealed_secrets() {
        let keys = keys(&[1]);
        let sealed = keys.seal("team", "request-1", "TOKEN", "hunter2");
        test_fuzz::fuzz!("sealed secrets", [sealed.into_bytes()], |bytes: &[u8]| {
            let opened = keys.open("team", "TOKEN", &String::from_utf8_lossy(bytes));
            opened.inspect(|value| assert_eq!(value, "hunter2")).is_ok()
        });
    }
}
