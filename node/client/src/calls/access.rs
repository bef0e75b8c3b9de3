//! `AccessService`.

use sandkeeper_proto::v1;

use super::change;
use crate::client::{Client, Kind, Retry};
use crate::error::ClientError;
use crate::versions::{BUILD_DISK, DEVICES, NESTING, RESERVATIONS, STOP_ON_EXPIRY, TEAMS};

/// A mutation without a request ID that has the same effect when it is repeated.
pub(super) const IDEMPOTENT: Kind = Kind { retry: Retry::SameId, ..Kind::SHORT };

impl Client {
    /// Returns the principal that the cluster sees in this client's calls.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::WhoAmIRequest {}).await
    }

    /// Creates a token or a join token. Only the response contains its secret.
    ///
    /// If `entropy` is empty, the client draws it once, so that a retry returns the same secret.
    pub async fn create_token(
        &self,
        mut request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, ClientError> {
        if request.grants.contains(&i32::from(v1::Grant::Devices)) {
            self.require_version(DEVICES, "the grant `devices`").await?;
        }
        if request.grants.contains(&i32::from(v1::Grant::Nesting)) {
            self.require_version(NESTING, "the grant `nesting`").await?;
        }
        if request.entropy.is_empty() {
            request.entropy = rand::random::<[u8; 32]>().to_vec();
        }
        self.unary(IDEMPOTENT, &request).await
    }

    /// Gives a token a new secret. A retry returns the same one, as in [`Self::create_token`].
    pub async fn rotate_token(
        &self,
        mut request: v1::RotateTokenRequest,
    ) -> Result<v1::RotateTokenResponse, ClientError> {
        self.require_version(TEAMS, "rotating a token").await?;
        if request.entropy.is_empty() {
            request.entropy = rand::random::<[u8; 32]>().to_vec();
        }
        self.unary(IDEMPOTENT, &request).await
    }

    /// For gateways: stores a signing key with the client's token unless it has one, and returns the stored key.
    pub async fn keep_signing_key(&self, key: &[u8]) -> Result<v1::KeepSigningKeyResponse, ClientError> {
        self.unary(IDEMPOTENT, &v1::KeepSigningKeyRequest { key: key.to_vec() }).await
    }

    /// Lists all tokens, without their secrets.
    pub async fn list_tokens(&self, read: v1::ReadOptions) -> Result<v1::ListTokensResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::ListTokensRequest { read: Some(read) }).await
    }

    /// For gateways: lists the IDs of the working tokens that may use a sandbox.
    pub async fn list_sandbox_tokens(
        &self,
        sandbox_id: impl Into<String>,
    ) -> Result<v1::ListSandboxTokensResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::ListSandboxTokensRequest { sandbox_id: sandbox_id.into() }).await
    }

    /// For gateways: lists the newest sandboxes, and the IDs of the tokens that may use sandboxes.
    pub async fn list_url_signers(&self) -> Result<v1::ListUrlSignersResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::ListUrlSignersRequest {}).await
    }

    /// For gateways: checks a signed URL against the signing keys of other gateways.
    pub async fn find_url_signer(
        &self,
        request: v1::FindUrlSignerRequest,
    ) -> Result<v1::FindUrlSignerResponse, ClientError> {
        self.unary(Kind::SHORT, &request).await
    }

    /// Deletes a token, and ends the calls that use it.
    pub async fn revoke_token(
        &self,
        request: v1::RevokeTokenRequest,
    ) -> Result<v1::RevokeTokenResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Revokes all certificates issued so far to an identity, such as `agent/worker-1`.
    pub async fn revoke_certificates(
        &self,
        identity: impl Into<String>,
    ) -> Result<v1::RevokeCertificatesResponse, ClientError> {
        let request = v1::RevokeCertificatesRequest { identity: identity.into() };
        self.unary(IDEMPOTENT, &request).await
    }

    /// Lists the identities whose certificates were revoked.
    pub async fn list_revocations(
        &self,
        read: v1::ReadOptions,
    ) -> Result<v1::ListRevocationsResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::ListRevocationsRequest { read: Some(read) }).await
    }

    /// Makes an open cluster require TLS and credentials. This cannot be undone.
    pub async fn secure_cluster(
        &self,
        request: v1::SecureClusterRequest,
    ) -> Result<v1::SecureClusterResponse, ClientError> {
        self.unary(IDEMPOTENT, &request).await
    }

    /// Changes the quota of a namespace, or the default quota.
    pub async fn set_quota(&self, request: v1::SetQuotaRequest) -> Result<v1::SetQuotaResponse, ClientError> {
        let is_unset = |name: &str| request.unset.iter().any(|unset| unset == name);
        let sets_ratio = |rules: &v1::SandboxRules| {
            rules.cpu_overcommit_millis.is_some() || rules.memory_overcommit_millis.is_some()
        };
        if request.rules.as_ref().is_some_and(sets_ratio)
            || is_unset("cpu_overcommit_millis")
            || is_unset("memory_overcommit_millis")
        {
            self.require_version(RESERVATIONS, "an overcommit ratio").await?;
        }
        if request.limits.is_some_and(|limits| limits.devices.is_some()) || is_unset("devices") {
            self.require_version(DEVICES, "a limit on devices").await?;
        }
        if request.rules.as_ref().is_some_and(|rules| rules.stop_on_expiry.is_some()) {
            self.require_version(STOP_ON_EXPIRY, "stop_on_expiry").await?;
        }
        if request.rules.as_ref().is_some_and(|rules| rules.max_build_disk_bytes.is_some()) {
            self.require_version(BUILD_DISK, "max_build_disk_bytes").await?;
        }
        if request
            .rules
            .as_ref()
            .is_some_and(|rules| rules.templates.is_some() || rules.public_traffic.is_some())
        {
            self.require_version(crate::versions::SDK_DEFAULTS, "a default for E2B's SDKs").await?;
        }
        if request.rules.is_some() || request.default_quota || request.delete {
            self.require_version(TEAMS, "this change of a quota").await?;
        }
        self.unary(IDEMPOTENT, &request).await
    }

    /// Returns the quota and the usage of a namespace. An empty `namespace` selects all that the caller may see.
    pub async fn get_quota(
        &self,
        namespace: impl Into<String>,
        read: v1::ReadOptions,
    ) -> Result<v1::GetQuotaResponse, ClientError> {
        let request = v1::GetQuotaRequest { namespace: namespace.into(), read: Some(read) };
        self.unary(Kind::SHORT, &request).await
    }
}
