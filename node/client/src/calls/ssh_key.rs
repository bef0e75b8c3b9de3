//! `SshKeyService`.

use sandkeeper_proto::v1;

use super::access::IDEMPOTENT;
use super::change;
use crate::client::{Client, Kind};
use crate::error::ClientError;

impl Client {
    /// Registers a public key for a namespace.
    pub async fn add_ssh_key(
        &self,
        request: v1::AddSshKeyRequest,
    ) -> Result<v1::AddSshKeyResponse, ClientError> {
        if !request.boxes_of.is_empty() {
            self.require_version(crate::versions::PERSONAL_BOXES, "giving a key the boxes of another")
                .await?;
        }
        self.unary(IDEMPOTENT, &request).await
    }

    /// Lists SSH keys, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_ssh_keys(
        &self,
        request: v1::ListSshKeysRequest,
    ) -> Result<v1::ListSshKeysResponse, ClientError> {
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.keys, &mut page.next_page_token),
        )
        .await
    }

    /// Removes an SSH key. Its boxes stay.
    pub async fn remove_ssh_key(
        &self,
        request: v1::RemoveSshKeyRequest,
    ) -> Result<v1::RemoveSshKeyResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// For gateways: returns the registration of a key. An unknown key fails with the reason `SSH_KEY_NOT_FOUND`.
    pub async fn resolve_ssh_key(
        &self,
        request: v1::ResolveSshKeyRequest,
    ) -> Result<v1::ResolveSshKeyResponse, ClientError> {
        self.unary(Kind::SHORT, &request).await
    }

    /// For gateways: registers an unknown key for a namespace of its own. A known key is returned as it is.
    pub async fn sign_up_ssh_key(
        &self,
        request: v1::SignUpSshKeyRequest,
    ) -> Result<v1::SignUpSshKeyResponse, ClientError> {
        if request.limits.is_some_and(|limits| limits.devices.is_some()) {
            self.require_version(crate::versions::DEVICES, "a limit on devices").await?;
        }
        self.unary(IDEMPOTENT, &request).await
    }

    /// For gateways: returns the cluster's SSH host key. The first call creates it.
    pub async fn get_ssh_host_key(&self) -> Result<v1::GetSshHostKeyResponse, ClientError> {
        self.unary(IDEMPOTENT, &v1::GetSshHostKeyRequest {}).await
    }
}
