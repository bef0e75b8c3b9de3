//! `LoginService`, `IssuerService` and `OwnerService`.

use sandkeeper_proto::v1;

use super::access::IDEMPOTENT;
use super::change;
use crate::client::{Client, Kind, Span};
use crate::error::ClientError;
use crate::versions::PEOPLE;

/// An idempotent call that may wait for an identity provider.
const WITH_PROVIDER: Kind = Kind { span: Span::Long, ..IDEMPOTENT };

impl Client {
    /// Lists the issuers with which people can sign in. It needs no credentials.
    pub async fn list_providers(&self) -> Result<v1::ListProvidersResponse, ClientError> {
        self.unary(Kind::SHORT, &v1::ListProvidersRequest {}).await
    }

    /// Exchanges a JWT for a token. It needs no credentials. For a JWT in a file, see [`crate::JwtLogin`].
    ///
    /// If `entropy` is empty, the client draws it once, so that a retry returns the same secret.
    pub async fn sign_in(&self, mut request: v1::SignInRequest) -> Result<v1::SignInResponse, ClientError> {
        if request.entropy.is_empty() {
            request.entropy = rand::random::<[u8; 32]>().to_vec();
        }
        self.unary(WITH_PROVIDER, &request).await
    }

    /// Adds or replaces an issuer.
    pub async fn set_issuer(
        &self,
        request: v1::SetIssuerRequest,
    ) -> Result<v1::SetIssuerResponse, ClientError> {
        self.require_version(PEOPLE, "an issuer").await?;
        self.unary(WITH_PROVIDER, &request).await
    }

    /// Lists all issuers.
    pub async fn list_issuers(
        &self,
        request: v1::ListIssuersRequest,
    ) -> Result<v1::ListIssuersResponse, ClientError> {
        self.require_version(PEOPLE, "listing issuers").await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Deletes an issuer, and revokes its logins.
    pub async fn delete_issuer(
        &self,
        request: v1::DeleteIssuerRequest,
    ) -> Result<v1::DeleteIssuerResponse, ClientError> {
        self.require_version(PEOPLE, "an issuer").await?;
        change!(self, Kind::SHORT, request)
    }

    /// Lists owners, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_owners(
        &self,
        request: v1::ListOwnersRequest,
    ) -> Result<v1::ListOwnersResponse, ClientError> {
        self.require_version(PEOPLE, "listing owners").await?;
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.owners, &mut page.next_page_token),
        )
        .await
    }

    /// Gives a sandbox, a volume or a snapshot to another owner.
    pub async fn transfer_ownership(
        &self,
        request: v1::TransferOwnershipRequest,
    ) -> Result<v1::TransferOwnershipResponse, ClientError> {
        self.require_version(PEOPLE, "a transfer").await?;
        self.unary(IDEMPOTENT, &request).await
    }

    /// Revokes an owner's credentials. Its sandboxes keep running until the caller stops them.
    pub async fn offboard_owner(
        &self,
        request: v1::OffboardOwnerRequest,
    ) -> Result<v1::OffboardOwnerResponse, ClientError> {
        self.require_version(PEOPLE, "offboarding").await?;
        self.unary(IDEMPOTENT, &request).await
    }

    /// Lets an offboarded subject sign in again.
    pub async fn unblock_owner(
        &self,
        request: v1::UnblockOwnerRequest,
    ) -> Result<v1::UnblockOwnerResponse, ClientError> {
        self.require_version(PEOPLE, "unblocking").await?;
        self.unary(IDEMPOTENT, &request).await
    }

    /// Makes a namespace private or shared.
    pub async fn set_namespace_privacy(
        &self,
        request: v1::SetNamespacePrivacyRequest,
    ) -> Result<v1::SetNamespacePrivacyResponse, ClientError> {
        self.require_version(PEOPLE, "a private namespace").await?;
        self.unary(IDEMPOTENT, &request).await
    }
}
