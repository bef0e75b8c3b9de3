//! Encrypts a secrets key so that only the private key of a root certificate can decrypt it, with HPKE (RFC 9180).
//!
//! Control nodes have only the root's certificate. They can therefore put their keys into a backup that they cannot open
//! themselves, and the CA directory that an operator has saved opens it.
//!
//! Sealed text is stored, so its format must not change: `BASE64(encapsulated key).BASE64(ciphertext)`.

use aws_lc_rs::agreement::{self, ECDH_P256, ECDH_P384, PrivateKey};
use aws_lc_rs::encoding::{AsBigEndian as _, EcPrivateKeyBin};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use rcgen::PublicKeyData as _;
use rustls::crypto::aws_lc_rs::hpke::{DH_KEM_P256_HKDF_SHA256_AES_256, DH_KEM_P384_HKDF_SHA384_AES_256};
use rustls::crypto::hpke::{EncapsulatedSecret, Hpke, HpkePrivateKey, HpkePublicKey};

use crate::certificate::{certificates_from_pem, decode};
use crate::error::Error;
use crate::keys::parse_key;

/// Binds the ciphertext to this use of the root's key.
const PURPOSE: &[u8] = b"sandkeeper escrow of a secrets key";
/// The lengths of uncompressed points, by which the curve of a public key is recognized.
const P256_POINT: usize = 65;
const P384_POINT: usize = 97;

struct Curve {
    suite: &'static dyn Hpke,
    agreement: &'static agreement::Algorithm,
}

fn curve_of(public_key: &[u8]) -> Result<Curve, Error> {
    match public_key.len() {
        P256_POINT => Ok(Curve { suite: DH_KEM_P256_HKDF_SHA256_AES_256, agreement: &ECDH_P256 }),
        P384_POINT => Ok(Curve { suite: DH_KEM_P384_HKDF_SHA384_AES_256, agreement: &ECDH_P384 }),
        _ => Err(Error::invalid("the root's key is neither P-256 nor P-384")),
    }
}

/// Encrypts `text` for a root certificate in PEM format.
pub fn seal(root: &str, text: &str) -> Result<String, Error> {
    let der = certificates_from_pem(root)?.swap_remove(0);
    let public_key = HpkePublicKey(decode(&der)?.public_key().subject_public_key.data.to_vec());
    let sealed = curve_of(&public_key.0)?.suite.seal(PURPOSE, &[], text.as_bytes(), &public_key);
    let (encapsulated, ciphertext) =
        sealed.map_err(|error| Error::Invalid(format!("cannot encrypt for the root: {error}")))?;
    Ok(format!("{}.{}", BASE64_STANDARD.encode(encapsulated.0), BASE64_STANDARD.encode(ciphertext)))
}

/// Decrypts the result of [`seal`] with the root's private key in PEM format.
pub fn open(root_key: &str, sealed: &str) -> Result<String, Error> {
    let key = parse_key(root_key)?;
    let curve = curve_of(key.der_bytes())?;
    let decrypt = || {
        let private_key = PrivateKey::from_private_key_der(curve.agreement, key.serialized_der()).ok()?;
        let scalar: EcPrivateKeyBin<'_> = private_key.as_be_bytes().ok()?;
        let private_key = HpkePrivateKey::from(scalar.as_ref().to_vec());
        let (encapsulated, ciphertext) = sealed.split_once('.')?;
        let encapsulated = EncapsulatedSecret(BASE64_STANDARD.decode(encapsulated).ok()?);
        let ciphertext = BASE64_STANDARD.decode(ciphertext).ok()?;
        String::from_utf8(curve.suite.open(&encapsulated, PURPOSE, &[], &ciphertext, &private_key).ok()?).ok()
    };
    decrypt().ok_or_else(|| Error::invalid("the escrowed key is damaged, or is for another root"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Authority;

    #[test]
    fn only_the_roots_key_opens_sound_text() {
        let root = Authority::generate("prod").unwrap();
        let sealed = seal(root.certificate_pem(), "the key").unwrap();
        assert_eq!(open(&root.key_pem(), &sealed).unwrap(), "the key");
        assert!(open(&root.intermediate().unwrap().key_pem(), &sealed).is_err());
        for end in 0..sealed.len() {
            assert!(open(&root.key_pem(), &sealed[..end]).is_err(), "cut at {end}");
        }
    }
}
