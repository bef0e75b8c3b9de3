//! `SecretService` and `EgressService`.

use sandkeeper_proto::v1;

use super::access::IDEMPOTENT;
use super::change;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::versions::{DEFAULT_POLICY, EGRESS_NAMES, KEY_ROTATION, SOCKETS};

impl Client {
    /// Creates or replaces a named secret. Running sandboxes use the new value, unless the response has a warning.
    pub async fn set_secret(
        &self,
        request: v1::SetSecretRequest,
    ) -> Result<v1::SetSecretResponse, ClientError> {
        self.require_version(EGRESS_NAMES, "a named secret").await?;
        change!(self, Kind::SHORT, request)
    }

    /// Lists the secrets of a namespace, without their values.
    pub async fn list_secrets(
        &self,
        request: v1::ListSecretsRequest,
    ) -> Result<v1::ListSecretsResponse, ClientError> {
        self.require_version(EGRESS_NAMES, "a named secret").await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Deletes a named secret, even if sandboxes use it.
    pub async fn delete_secret(
        &self,
        request: v1::DeleteSecretRequest,
    ) -> Result<v1::DeleteSecretResponse, ClientError> {
        self.require_version(EGRESS_NAMES, "a named secret").await?;
        change!(self, Kind::SHORT, request)
    }

    /// Lists the secrets keys that a control node has or the state needs.
    pub async fn list_secrets_keys(&self) -> Result<v1::ListSecretsKeysResponse, ClientError> {
        self.require_version(KEY_ROTATION, "a list of secrets keys").await?;
        self.unary(Kind::LONG, &v1::ListSecretsKeysRequest {}).await
    }

    /// Encrypts some stored values with the current secrets key. Repeat it until it is done.
    pub async fn reencrypt_secrets(&self) -> Result<v1::ReencryptSecretsResponse, ClientError> {
        self.require_version(KEY_ROTATION, "encrypting secrets again").await?;
        self.unary(Kind::LONG, &v1::ReencryptSecretsRequest {}).await
    }

    /// Lists the authorities with which agents decrypt requests.
    pub async fn list_egress_authorities(&self) -> Result<v1::ListEgressAuthoritiesResponse, ClientError> {
        self.require_version(KEY_ROTATION, "a list of egress authorities").await?;
        self.unary(Kind::SHORT, &v1::ListEgressAuthoritiesRequest {}).await
    }

    /// Creates a new authority for sandboxes that boot from now on. A retry may create another, which is harmless.
    pub async fn rotate_egress_authority(&self) -> Result<v1::RotateEgressAuthorityResponse, ClientError> {
        self.require_version(KEY_ROTATION, "a new egress authority").await?;
        self.unary(IDEMPOTENT, &v1::RotateEgressAuthorityRequest {}).await
    }

    /// Sets or removes the egress policy of a namespace. Running sandboxes obey it, unless the response has a warning.
    pub async fn set_egress_policy(
        &self,
        request: v1::SetEgressPolicyRequest,
    ) -> Result<v1::SetEgressPolicyResponse, ClientError> {
        self.require_version(EGRESS_NAMES, "an egress policy").await?;
        if request.default_policy || request.exempt {
            self.require_version(DEFAULT_POLICY, "a default egress policy").await?;
        }
        if request.reverse_forwarding {
            self.require_version(SOCKETS, "the permission for reverse forwarding").await?;
        }
        self.unary(IDEMPOTENT, &request).await
    }

    /// Lists egress policies.
    pub async fn list_egress_policies(
        &self,
        request: v1::ListEgressPoliciesRequest,
    ) -> Result<v1::ListEgressPoliciesResponse, ClientError> {
        self.require_version(EGRESS_NAMES, "an egress policy").await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Returns what a running, suspended or failed sandbox has tried to reach.
    pub async fn egress_log(&self, target: v1::SandboxRef) -> Result<v1::GetEgressLogResponse, ClientError> {
        self.require_version(EGRESS_NAMES, "the egress log").await?;
        self.unary_to_agent(Kind::LONG, &v1::GetEgressLogRequest { r#ref: Some(target) }).await
    }
}
