//! Reads the credentials of a request.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use sandkeeper_pki::CertificateInfo;
use sandkeeper_redaction::{E2B_KEY_PREFIX, from_e2b_key};
use sandkeeper_statemachine::{Grants, Label, Rejection, SshKeyId, TokenId, TokenProof};
use sandkeeper_transport::ConnectionInfo;
use sandkeeper_vocabulary::tokens;

/// The metadata key with which a caller names whom it acts for.
pub const ACTOR_KEY: &str = "sandkeeper-actor";
/// The maximum size of its value, which is stored in every event that the request causes.
pub const MAX_ACTOR_BYTES: usize = 128;
/// The metadata key with which a gateway names the namespace that it acts in.
pub const ACTING_NAMESPACE_KEY: &str = "sandkeeper-acting-namespace";
/// The metadata key with which a gateway that acts in a namespace lists the grants that it keeps.
const ACTING_GRANTS_KEY: &str = "sandkeeper-acting-grants";
/// The metadata key with which a gateway names the token that its call ends with.
const ACTING_TOKEN_KEY: &str = "sandkeeper-acting-token";
/// The metadata key with which a gateway that acts in a namespace names the SSH key that it has admitted.
const ACTING_SSH_KEY_KEY: &str = "sandkeeper-acting-ssh-key";
/// The metadata key with which a gateway vouches that a call continues a request that it admitted earlier.
const CONTINUED_BY_KEY: &str = "sandkeeper-continued-by";
/// The metadata key that marks a call from another node.
pub(crate) const FORWARDED_KEY: &str = "sandkeeper-forwarded";

/// The credentials of a request. Only the certificate is verified, and only by the TLS handshake.
#[derive(Clone, Debug, Default)]
pub(super) struct Presented {
    /// The call was admitted earlier, so it outlasts the overlap of a rotation.
    pub is_open: bool,
    pub tls: bool,
    pub certificate: Option<Arc<CertificateInfo>>,
    pub token: Option<TokenProof>,
    pub acting_namespace: Option<Label>,
    /// Set only together with `acting_namespace`.
    pub acting_grants: Option<Grants>,
    pub acting_token: Option<TokenId>,
    pub acting_ssh_key: Option<SshKeyId>,
    pub actor: Option<String>,
    /// The credentials of whoever claims that the call continues an earlier request.
    pub continued_by: Option<Box<Presented>>,
}

impl Presented {
    pub(super) fn read(headers: &HeaderMap, connection: Option<&ConnectionInfo>) -> Result<Self, Rejection> {
        let acting_namespace = headers.get(ACTING_NAMESPACE_KEY).map(|value| {
            let namespace = value.to_str().ok().and_then(|text| text.parse().ok());
            namespace
                .ok_or_else(|| Rejection::invalid(ACTING_NAMESPACE_KEY, "must be the name of a namespace"))
        });
        let acting_grants = headers.get(ACTING_GRANTS_KEY).map(|value| grants(value.as_bytes()));
        if acting_grants.is_some() && acting_namespace.is_none() {
            return Err(Rejection::invalid(ACTING_GRANTS_KEY, format!("requires {ACTING_NAMESPACE_KEY}")));
        }
        let acting_token = headers.get(ACTING_TOKEN_KEY).map(|value| {
            let id = value.to_str().ok().and_then(|text| text.parse().ok());
            id.ok_or_else(|| Rejection::invalid(ACTING_TOKEN_KEY, "must be the token_id that WhoAmI returns"))
        });
        let acting_ssh_key = headers.get(ACTING_SSH_KEY_KEY).map(|value| {
            let id = value.to_str().ok().and_then(|text| text.parse().ok());
            id.ok_or_else(|| Rejection::invalid(ACTING_SSH_KEY_KEY, "must be the id of an SSH key"))
        });
        let certificate = connection.and_then(|connection| connection.certificate.clone());
        let continued_by = headers.get(CONTINUED_BY_KEY).map(|value| {
            Box::new(Self {
                token: bearer(value.as_bytes()),
                certificate: certificate.clone(),
                ..Self::default()
            })
        });
        Ok(Self {
            is_open: false,
            continued_by,
            tls: connection.is_some_and(|connection| connection.tls),
            certificate,
            token: headers.get_all(AUTHORIZATION).iter().find_map(|value| bearer(value.as_bytes())),
            acting_namespace: acting_namespace.transpose()?,
            acting_grants: acting_grants.transpose()?,
            acting_token: acting_token.transpose()?,
            acting_ssh_key: acting_ssh_key.transpose()?,
            actor: headers
                .get(ACTOR_KEY)
                .map(|value| actor_name(value.as_bytes()).map(str::to_owned))
                .transpose()?,
        })
    }
}

/// The proof of a bearer token. A malformed token has a proof too, so that it is rejected and not ignored. Other schemes
/// may be meant for a proxy.
fn bearer(value: &[u8]) -> Option<TokenProof> {
    let value = String::from_utf8_lossy(value);
    let (scheme, token) = value.trim().split_once([' ', '\t']).unwrap_or((value.trim(), ""));
    let lacks_scheme = [tokens::API_PREFIX, tokens::JOIN_PREFIX, E2B_KEY_PREFIX]
        .iter()
        .any(|prefix| scheme.starts_with(prefix));
    let token =
        if lacks_scheme { scheme } else { scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())? };
    if let Some(token) = from_e2b_key(token) {
        return Some(TokenProof::of(&token));
    }
    // The CA's fingerprint, after the dot of a join token, is not part of the secret.
    let fingerprinted = token.split_once('.').filter(|_| token.starts_with(tokens::JOIN_PREFIX));
    Some(TokenProof::of(fingerprinted.map_or(token, |(secret, _)| secret)))
}

/// Parses the value of [`ACTING_GRANTS_KEY`]. No grants are written as `none`, because a proxy may drop an empty value.
fn grants(value: &[u8]) -> Result<Grants, Rejection> {
    let mut grants = Grants::default();
    if value == b"none" {
        return Ok(grants);
    }
    for name in value.split(|byte| *byte == b',') {
        match name.trim_ascii() {
            b"host-network" => grants.host_network = true,
            b"host-ports" => grants.host_ports = true,
            b"process" => grants.process = true,
            b"nesting" => grants.nesting = Some(()),
            b"devices" => grants.devices = Some(()),
            _ => {
                let rule = "must be `none`, or any of `devices`, `host-network`, `host-ports`, `nesting` and `process`, separated by commas";
                return Err(Rejection::invalid(ACTING_GRANTS_KEY, rule));
            }
        }
    }
    Ok(grants)
}

/// Checks the value of [`ACTOR_KEY`].
pub(crate) fn actor_name(value: &[u8]) -> Result<&str, Rejection> {
    let is_valid = |name: &&str| {
        (1..=MAX_ACTOR_BYTES).contains(&name.len())
            && name.bytes().all(|byte| matches!(byte, b' '..=b'~' | b'\t'))
    };
    str::from_utf8(value).ok().filter(is_valid).ok_or_else(|| {
        Rejection::invalid(ACTOR_KEY, format!("must have 1 to {MAX_ACTOR_BYTES} printable ASCII characters"))
    })
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;

    use super::*;

    #[test]
    fn a_bearer_token_is_never_ignored() {
        for value in ["Bearer skt_a", "bearer  skt_a ", "skt_a", "Bearer e2b_736b745f61", "e2b_736b745f61"] {
            assert_eq!(bearer(value.as_bytes()), Some(TokenProof::of("skt_a")), "{value}");
        }
        assert_eq!(bearer(b"Bearer skj_a.00ff"), Some(TokenProof::of("skj_a")));
        assert_eq!(bearer(b"Bearer skt_a.b"), Some(TokenProof::of("skt_a.b")));
        assert!(bearer(b"Bearer").is_some() && bearer(b"Bearer \xff").is_some());
        assert_eq!(bearer(b"Basic dXNlcg=="), None);
    }

    #[test]
    fn fuzz_credentials() {
        let samples =
            ["Bearer skt_c2VjcmV0", "skj_c2VjcmV0.00ff", "alice@example.com", "team-a", "host-ports,process"]
                .map(Vec::from);
        test_fuzz::fuzz!("credentials", samples, |bytes: &[u8]| {
            let Ok(value) = HeaderValue::from_bytes(bytes) else { return false };
            assert!(grants(bytes).is_err() || bytes.is_ascii());
            for key in ["authorization", ACTOR_KEY, ACTING_NAMESPACE_KEY, ACTING_TOKEN_KEY] {
                let mut headers = HeaderMap::new();
                headers.insert(key, value.clone());
                let Ok(presented) = Presented::read(&headers, None) else { continue };
                assert!(presented.actor.is_none_or(|actor| actor.len() <= MAX_ACTOR_BYTES));
                let is_bearer = key == "authorization" && bytes.starts_with(b"Bearer ");
                assert!(presented.token.is_some() || !is_bearer);
            }
            true
        });
    }
}
