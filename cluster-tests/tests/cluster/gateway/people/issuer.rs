//! An issuer whose keys are pasted, for tests that choose the claims themselves.

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use cluster_tests::{Cluster, run_command};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use sandkeeper_client::{ClientError, v1};
use serde_json::{Value, json};

const URL: &str = "https://id.company.test";

pub struct Issuer(EncodingKey);

impl Issuer {
    /// One that no cluster trusts.
    pub fn new() -> Self {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).unwrap();
        Self(EncodingKey::from_ec_der(pair.to_pkcs8v1().unwrap().as_ref()))
    }

    /// Adds the issuer `corp`. The group `ops` are admins, and the group `eng` users of the namespace `default`.
    pub async fn add(cluster: &Cluster, flags: &str) -> Self {
        let issuer = Self::new();
        let file = cluster.folder().join("keys.json");
        let keys = json!({"keys": [Jwk::from_encoding_key(&issuer.0, Algorithm::ES256).unwrap()]});
        std::fs::write(&file, keys.to_string()).unwrap();
        let line = format!(
            "issuer add corp --url {URL} --audience sandkeeper --keys-file {} {flags}",
            file.display()
        );
        let mut command = cluster.admin_command(&line);
        command.args([
            "--rule",
            "groups=ops => admin",
            "--rule",
            "groups=eng => user namespace=default grant=process",
        ]);
        let ended = run_command(command).await;
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        cluster.wait_identical().await;
        issuer
    }

    /// A JWT of `NAME@example.com` in the group `eng`, with these changes. A null removes a claim.
    pub fn jwt(&self, name: &str, changes: &Value) -> String {
        let mut claims = json!({
            "iss": URL,
            "aud": "sandkeeper",
            "exp": jsonwebtoken::get_current_timestamp() + 600,
            "sub": format!("id-{name}"),
            "email": format!("{name}@example.com"),
            "email_verified": true,
            "groups": ["eng"],
        });
        let all = claims.as_object_mut().unwrap();
        all.extend(changes.as_object().unwrap().clone());
        all.retain(|_, value| !value.is_null());
        jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &self.0).unwrap()
    }

    /// The secret of a new login of a member of this group.
    pub async fn login(&self, cluster: &Cluster, name: &str, group: &str) -> String {
        exchange(cluster, self.jwt(name, &json!({"groups": [group]}))).await.unwrap()
    }
}

/// Returns the secret of a login.
pub async fn exchange(cluster: &Cluster, jwt: String) -> Result<String, ClientError> {
    Ok(cluster.client().sign_in(v1::SignInRequest { jwt, ..Default::default() }).await?.token)
}
