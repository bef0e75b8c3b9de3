//! Java's files of authorities.

use std::collections::BTreeSet;

use sha1::{Digest as _, Sha1};

const MAGIC: u32 = 0xfeed_feed;
const VERSION: u32 = 2;
const TRUSTED_CERTIFICATE: u32 = 2;
/// The checksum covers a password, here that of every JDK's store, and a fixed text.
const PASSWORD: &str = "changeit";
const SALT: &[u8] = b"Mighty Aphrodite";

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;

/// A store in the format JKS, which every version of Java reads. The certificates are in DER.
pub(super) fn encode(certificates: &BTreeSet<&[u8]>) -> Vec<u8> {
    let mut store = [MAGIC, VERSION, certificates.len() as u32].map(u32::to_be_bytes).concat();
    let text = |text: &str| [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat();
    for (alias, certificate) in certificates.iter().enumerate() {
        store.extend(TRUSTED_CERTIFICATE.to_be_bytes());
        store.extend(text(&alias.to_string()));
        // The time of creation.
        store.extend(0_u64.to_be_bytes());
        store.extend(text("X.509"));
        store.extend((certificate.len() as u32).to_be_bytes());
        store.extend_from_slice(certificate);
    }
    let password: Vec<u8> = PASSWORD.encode_utf16().flat_map(u16::to_be_bytes).collect();
    let checksum = Sha1::digest([&password[..], SALT, &store].concat());
    store.extend_from_slice(&checksum);
    store
}

/// Finds the certificates in DER. JKS and the PKCS #12 stores of JDKs both have them unencrypted.
pub(super) fn certificates(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut found = Vec::new();
    while !bytes.is_empty() {
        let certificate = leading_certificate(bytes);
        found.extend(certificate);
        bytes = &bytes[certificate.map_or(1, <[u8]>::len)..];
    }
    found
}

/// A certificate is a sequence of its content, an algorithm and a signature (RFC 5280).
fn leading_certificate(bytes: &[u8]) -> Option<&[u8]> {
    let (mut fields, rest) = element(bytes, SEQUENCE)?;
    for tag in [SEQUENCE, SEQUENCE, BIT_STRING] {
        fields = element(fields, tag)?.1;
    }
    fields.is_empty().then(|| &bytes[..bytes.len() - rest.len()])
}

/// The content of the first element, and the bytes after it.
fn element(bytes: &[u8], tag: u8) -> Option<(&[u8], &[u8])> {
    match bytes.strip_prefix(&[tag])? {
        [length @ 0..=0x7f, rest @ ..] | [0x81, length, rest @ ..] => rest.split_at_checked((*length).into()),
        [0x82, high, low, rest @ ..] => rest.split_at_checked(u16::from_be_bytes([*high, *low]).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_complete_certificates_are_found_in_a_store() {
        let [first, second] = [1, 2].map(|signature| [0x30, 0x81, 7, 0x30, 0, 0x30, 0, 3, 1, signature]);
        let store = encode(&BTreeSet::from([&first[..], &second[..]]));
        assert_eq!(certificates(&store), [&first[..], &second[..]]);
        assert_eq!(certificates(&store[..store.len() - 21]), [&first[..]]);
    }

    #[test]
    fn fuzz_java_keystores() {
        let short: &[u8] = &[0x30, 7, 0x30, 0, 0x30, 0, 3, 1, 1];
        let long: &[u8] = &[0x30, 0x82, 0, 9, 0x30, 0x81, 1, 5, 0x30, 0, 3, 1, 2];
        let samples = [encode(&BTreeSet::from([short, long]))];
        test_fuzz::fuzz!("Java keystores", samples, |bytes: &[u8]| {
            let found = certificates(bytes);
            let joined = found.concat();
            assert!(joined.len() <= bytes.len());
            assert_eq!(certificates(&joined), found);
            !found.is_empty()
        });
    }
}
