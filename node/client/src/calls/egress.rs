//! `SecretService` and `EgressService`.

use sandkeeper_proto::v1;

use super::access::IDEMPOTENT;
use super::change;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::versions::{DEFAULT_POLICY, EGRESS_NAMES};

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

    /// Sets or removes the egress policy of a namespace. Running sandboxes obey it, unless the response has a warning.
    pub async fn set_egress_policy(
        &self,
        request: v1::SetEgressPolicyRequest,
    ) -> Result<v1::SetEgressPolicyResponse, ClientError> {
        self.require_version(EGRESS_NAMES, "an egress policy").await?;
        if request.default_policy || request.exempt {
            self.require_version(DEFAULT_POLICY, "a default egress policy").await?;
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
