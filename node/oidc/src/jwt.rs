//! Checks a JWT against the keys of its issuer.

use std::collections::BTreeMap;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::jwk::{AlgorithmParameters, Jwk, PublicKeyUse};
use jsonwebtoken::{AlgorithmFamily, DecodingKey, Header, Validation};
use serde::Deserialize;
use serde_json::{Map, Value};

/// The largest JWT. One with 200 groups has about a third of this.
pub const MAX_JWT_BYTES: usize = 32 * 1024;
/// The most keys of a set that are used. A JWT that names none is checked against each.
const MAX_KEYS: usize = 64;
/// How far the clocks of an issuer and a control node may differ.
const LEEWAY_SECONDS: u64 = 60;
/// Deeper claims are ignored.
const MAX_DEPTH: usize = 4;

/// The values of claims as text. A list has several values, and a nested claim has its path, joined with dots.
pub type Claims = BTreeMap<String, Vec<String>>;

/// Why a JWT is refused. No message repeats anything from the JWT or the issuer's settings.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum JwtError {
    #[error("it exceeds the limit of {MAX_JWT_BYTES} bytes")]
    TooLarge,
    #[error("it is malformed, unsigned, or signed with an unknown algorithm")]
    Malformed,
    #[error("its algorithm must be an asymmetric one, such as RS256 or ES256")]
    Algorithm,
    #[error("its signature is not valid for any current key of its issuer")]
    Signature,
    #[error("it lacks the claim {0}, or that has the wrong type")]
    MissingClaim(String),
    #[error("no issuer of this cluster has its claim iss as its URL")]
    Issuer,
    #[error("its claim aud lacks the issuer's audience")]
    Audience,
    #[error("it has expired")]
    Expired,
    #[error("it is not valid yet; check the clocks of the issuer and the control nodes")]
    NotYetValid,
}

/// Why a text is no usable set of keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum KeySetError {
    #[error("must be a JSON Web Key Set, such as {{\"keys\": […]}}")]
    Malformed,
    #[error("must not contain private or symmetric keys")]
    Secret,
    #[error("must contain an RSA, P-256, P-384 or Ed25519 key for signatures")]
    Empty,
}

/// The public keys of an issuer.
pub struct KeySet(Vec<Key>);

struct Key {
    id: Option<String>,
    decoding: DecodingKey,
}

impl KeySet {
    /// Parses a JSON Web Key Set. Keys of unknown kinds, and those for encryption, are skipped.
    pub fn parse(json: &str) -> Result<Self, KeySetError> {
        #[derive(Deserialize)]
        struct Set {
            keys: Vec<Value>,
        }
        let Set { keys } = serde_json::from_str(json).map_err(|_| KeySetError::Malformed)?;
        if keys.iter().any(|key| key.get("d").or(key.get("k")).is_some()) {
            return Err(KeySetError::Secret);
        }
        let usable = keys.into_iter().filter_map(|key| {
            let key: Jwk = serde_json::from_value(key).ok()?;
            let signs =
                key.common.public_key_use.as_ref().is_none_or(|purpose| *purpose == PublicKeyUse::Signature);
            let is_public = !matches!(key.algorithm, AlgorithmParameters::OctetKey(_));
            let decoding = DecodingKey::from_jwk(&key).ok().filter(|_| signs && is_public)?;
            Some(Key { id: key.common.key_id, decoding })
        });
        let usable: Vec<_> = usable.take(MAX_KEYS).collect();
        if usable.is_empty() { Err(KeySetError::Empty) } else { Ok(Self(usable)) }
    }
}

/// A well-formed JWT. Its claims serve only to choose the issuer that verifies it.
pub struct UnverifiedJwt<'a> {
    text: &'a str,
    header: Header,
    claims: Map<String, Value>,
}

impl<'a> UnverifiedJwt<'a> {
    /// Parses a JWT.
    pub fn parse(text: &'a str) -> Result<Self, JwtError> {
        if text.len() > MAX_JWT_BYTES {
            return Err(JwtError::TooLarge);
        }
        let decoded = jsonwebtoken::dangerous::insecure_decode(text).map_err(|_| JwtError::Malformed)?;
        // With a shared secret, a public key would let anybody sign.
        if decoded.header.alg.family() == AlgorithmFamily::Hmac {
            return Err(JwtError::Algorithm);
        }
        Ok(Self { text, header: decoded.header, claims: decoded.claims })
    }

    /// The claim `iss`.
    pub fn issuer(&self) -> Result<&str, JwtError> {
        self.claims.get("iss").and_then(Value::as_str).ok_or_else(|| JwtError::MissingClaim("iss".to_owned()))
    }

    /// Whether the claim `aud` has this value.
    pub fn has_audience(&self, audience: &str) -> bool {
        match self.claims.get("aud") {
            Some(Value::Array(values)) => values.iter().any(|value| value == audience),
            value => value.is_some_and(|value| value == audience),
        }
    }

    /// Checks the signature, the issuer, the audience and the times, and returns the claims.
    pub fn verify(&self, keys: &KeySet, issuer: &str, audience: &str) -> Result<Claims, JwtError> {
        let Header { alg, kid, .. } = &self.header;
        let mut validation = Validation::new(*alg);
        validation.leeway = LEEWAY_SECONDS;
        validation.validate_nbf = true;
        validation.set_issuer(&[issuer]);
        validation.set_audience(&[audience]);
        validation.set_required_spec_claims(&["iss", "aud", "sub", "exp"]);
        let fits = |key: &&Key| {
            key.decoding.family() == alg.family() && (kid.is_none() || key.id.is_none() || key.id == *kid)
        };
        for key in keys.0.iter().filter(fits) {
            let error =
                match jsonwebtoken::decode::<serde::de::IgnoredAny>(self.text, &key.decoding, &validation) {
                    Ok(_) => return self.checked_claims(),
                    Err(error) => error.into_kind(),
                };
            return Err(match error {
                ErrorKind::MissingRequiredClaim(claim) | ErrorKind::InvalidClaimFormat(claim) => {
                    JwtError::MissingClaim(claim)
                }
                ErrorKind::ExpiredSignature => JwtError::Expired,
                ErrorKind::ImmatureSignature => JwtError::NotYetValid,
                ErrorKind::InvalidIssuer => JwtError::Issuer,
                ErrorKind::InvalidAudience => JwtError::Audience,
                _ => continue,
            });
        }
        Err(JwtError::Signature)
    }

    /// The claims of a JWT that the library has accepted. The library does not check `iat`.
    fn checked_claims(&self) -> Result<Claims, JwtError> {
        let latest = jsonwebtoken::get_current_timestamp() + LEEWAY_SECONDS;
        if self.claims.get("iat").and_then(Value::as_f64).is_some_and(|issued| issued > latest as f64) {
            return Err(JwtError::NotYetValid);
        }
        let mut claims = Claims::new();
        for (name, value) in &self.claims {
            flatten(name, value, 1, &mut claims);
        }
        Ok(claims)
    }
}

fn flatten(name: &str, value: &Value, depth: usize, claims: &mut Claims) {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        Value::Array(values) if depth < MAX_DEPTH => {
            return values.iter().for_each(|value| flatten(name, value, depth + 1, claims));
        }
        Value::Object(fields) if depth < MAX_DEPTH => {
            return fields
                .iter()
                .for_each(|(key, value)| flatten(&format!("{name}.{key}"), value, depth + 1, claims));
        }
        _ => return,
    };
    claims.entry(name.to_owned()).or_default().push(text);
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
    use base64::Engine as _;
    use base64::engine::general_purpose::URL_SAFE_NO_PAD;
    use jsonwebtoken::{Algorithm, EncodingKey};
    use serde_json::json;

    use super::*;

    struct Signer(EncodingKey);

    impl Signer {
        fn new() -> Self {
            let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
            Self(EncodingKey::from_ec_der(pair.to_pkcs8v1().unwrap().as_ref()))
        }

        fn jwk(&self) -> Jwk {
            Jwk::from_encoding_key(&self.0, Algorithm::ES256).unwrap()
        }

        fn keys(&self) -> KeySet {
            KeySet::parse(&json!({"keys": [{"kty": "unknown"}, self.jwk()]}).to_string()).unwrap()
        }

        fn sign(&self, changes: &Value) -> String {
            jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims(changes), &self.0).unwrap()
        }
    }

    fn now() -> u64 {
        jsonwebtoken::get_current_timestamp()
    }

    /// A null removes a claim.
    fn claims(changes: &Value) -> Value {
        let mut claims =
            json!({"iss": "https://id.example", "aud": "cluster", "sub": "a", "exp": now() + 300});
        let fields = claims.as_object_mut().unwrap();
        fields.extend(changes.as_object().unwrap().clone());
        fields.retain(|_, value| !value.is_null());
        claims
    }

    fn verify(jwt: &str, keys: &KeySet) -> Result<Claims, JwtError> {
        UnverifiedJwt::parse(jwt)?.verify(keys, "https://id.example", "cluster")
    }

    #[test]
    fn claims_are_flattened() {
        let signer = Signer::new();
        let changes = json!({"aud": ["x", "cluster"], "ok": true, "kubernetes.io": {"pod": {"name": "p"}}});
        let claims = verify(&signer.sign(&changes), &signer.keys()).unwrap();
        assert_eq!(claims["aud"], ["x", "cluster"]);
        assert_eq!(claims["ok"], ["true"]);
        assert_eq!(claims["kubernetes.io.pod.name"], ["p"]);
    }

    #[test]
    fn each_wrong_claim_has_its_reason() {
        let signer = Signer::new();
        let missing = |claim: &str| JwtError::MissingClaim(claim.to_owned());
        for (changes, expected) in [
            (json!({"iss": "https://id.example/"}), JwtError::Issuer),
            (json!({"aud": "other"}), JwtError::Audience),
            (json!({"exp": now() - 120}), JwtError::Expired),
            (json!({"nbf": now() + 120}), JwtError::NotYetValid),
            (json!({"iat": now() + 120}), JwtError::NotYetValid),
            (json!({"exp": null}), missing("exp")),
            (json!({"exp": "never"}), missing("exp")),
            (json!({"aud": null}), missing("aud")),
            (json!({"sub": null}), missing("sub")),
            (json!({"pad": "x".repeat(MAX_JWT_BYTES)}), JwtError::TooLarge),
        ] {
            assert_eq!(verify(&signer.sign(&changes), &signer.keys()), Err(expected));
        }
    }

    #[test]
    fn only_a_signature_by_the_issuers_key_counts() {
        let signer = Signer::new();
        let keys = signer.keys();
        assert_eq!(verify(&Signer::new().sign(&json!({})), &keys), Err(JwtError::Signature));
        let public = EncodingKey::from_secret(json!(signer.jwk()).to_string().as_bytes()).unwrap();
        let shared =
            jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims(&json!({})), &public).unwrap();
        assert_eq!(verify(&shared, &keys), Err(JwtError::Algorithm));
        let [header, payload] =
            [json!({"alg": "none"}), claims(&json!({}))].map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        assert_eq!(verify(&format!("{header}.{payload}."), &keys), Err(JwtError::Malformed));
    }

    #[test]
    fn a_set_of_keys_must_be_public_and_usable() {
        let parse = |text: &str| KeySet::parse(text).err();
        assert_eq!(parse("[]"), Some(KeySetError::Malformed));
        assert_eq!(parse(r#"{"keys": []}"#), Some(KeySetError::Empty));
        assert_eq!(parse(r#"{"keys": [{"kty": "oct", "k": "AA"}]}"#), Some(KeySetError::Secret));
        assert_eq!(parse(r#"{"keys": [{"kty": "EC", "d": "AA"}]}"#), Some(KeySetError::Secret));
    }

    #[test]
    fn fuzz_jwts() {
        let signer = Signer::new();
        let keys = signer.keys();
        let valid = signer.sign(&json!({}));
        let signed = valid.rsplit_once('.').unwrap().0.to_owned();
        test_fuzz::fuzz!("JWTs", [valid.into_bytes()], |bytes: &[u8]| {
            let text = String::from_utf8_lossy(bytes);
            assert!(verify(&text, &keys).is_err() || text.starts_with(&signed));
            UnverifiedJwt::parse(&text).is_ok()
        });
    }
}
