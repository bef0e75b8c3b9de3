//! `AccessService`.

use sandkeeper_proto::v1;

use super::{change, unary};
use crate::client::{Client, Kind, Retry};
use crate::error::ClientError;

/// A mutation without a request ID that has the same effect when it is repeated.
pub(super) const IDEMPOTENT: Kind = Kind { retry: Retry::SameId, ..Kind::SHORT };

impl Client {
    /// Returns the principal that the cluster sees in this client's calls.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, ClientError> {
        unary!(self, access, who_am_i, Kind::SHORT, v1::WhoAmIRequest {})
    }

    /// Creates a token or a join token. Only the response contains its secret.
    ///
    /// If `entropy` is empty, the client draws it once, so that a retry returns the same secret.
    pub async fn create_token(
        &self,
        mut request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, ClientError> {
        if request.entropy.is_empty() {
            request.entropy = rand::random::<[u8; 32]>().to_vec();
        }
        unary!(self, access, create_token, IDEMPOTENT, request)
    }

    /// Lists all tokens, without their secrets.
    pub async fn list_tokens(&self, read: v1::ReadOptions) -> Result<v1::ListTokensResponse, ClientError> {
        unary!(self, access, list_tokens, Kind::SHORT, v1::ListTokensRequest { read: Some(read) })
    }

    /// Deletes a token, and ends the calls that use it.
    pub async fn revoke_token(
        &self,
        request: v1::RevokeTokenRequest,
    ) -> Result<v1::RevokeTokenResponse, ClientError> {
        change!(self, access, revoke_token, Kind::SHORT, request)
    }

    /// Revokes all certificates issued so far to an identity, such as `agent/worker-1`.
    pub async fn revoke_certificates(
        &self,
        identity: impl Into<String>,
    ) -> Result<v1::RevokeCertificatesResponse, ClientError> {
        let request = v1::RevokeCertificatesRequest { identity: identity.into() };
        unary!(self, access, revoke_certificates, IDEMPOTENT, request)
    }

    /// Lists the identities whose certificates were revoked.
    pub async fn list_revocations(
        &self,
        read: v1::ReadOptions,
    ) -> Result<v1::ListRevocationsResponse, ClientError> {
        unary!(self, access, list_revocations, Kind::SHORT, v1::ListRevocationsRequest { read: Some(read) })
    }

    /// Makes an open cluster require TLS and credentials. This cannot be undone.
    pub async fn secure_cluster(
        &self,
        request: v1::SecureClusterRequest,
    ) -> Result<v1::SecureClusterResponse, ClientError> {
        unary!(self, access, secure_cluster, IDEMPOTENT, request)
    }

    /// Changes the quota of a namespace.
    pub async fn set_quota(&self, request: v1::SetQuotaRequest) -> Result<v1::SetQuotaResponse, ClientError> {
        unary!(self, access, set_quota, IDEMPOTENT, request)
    }

    /// Returns the quota and the usage of a namespace. An empty `namespace` selects all that the caller may see.
    pub async fn get_quota(
        &self,
        namespace: impl Into<String>,
        read: v1::ReadOptions,
    ) -> Result<v1::GetQuotaResponse, ClientError> {
        let request = v1::GetQuotaRequest { namespace: namespace.into(), read: Some(read) };
        unary!(self, access, get_quota, Kind::SHORT, request)
    }
}
