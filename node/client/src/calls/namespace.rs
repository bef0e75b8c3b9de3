//! `NamespaceService`.

use sandkeeper_proto::v1;

use super::pages::not_older;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::versions::TEAMS;

impl Client {
    /// Returns one page of [`Self::list_namespaces`].
    pub async fn list_namespaces_page(
        &self,
        request: v1::ListNamespacesRequest,
    ) -> Result<v1::ListNamespacesResponse, ClientError> {
        self.require_version(TEAMS, "listing namespaces").await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Returns one page of [`Self::get_usage`].
    pub async fn get_usage_page(
        &self,
        request: v1::GetUsageRequest,
    ) -> Result<v1::GetUsageResponse, ClientError> {
        self.require_version(TEAMS, "usage").await?;
        if request.by_owner {
            self.require_version(crate::versions::PEOPLE, "usage by owner").await?;
        }
        self.unary(Kind::SHORT, &request).await
    }

    /// Lists the namespaces in use, reading every page. The header is the first page's.
    pub async fn list_namespaces(
        &self,
        request: v1::ListNamespacesRequest,
    ) -> Result<v1::ListNamespacesResponse, ClientError> {
        self.require_version(TEAMS, "listing namespaces").await?;
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.namespaces, &mut page.next_page_token),
        )
        .await
    }

    /// Returns what namespaces have held over time, reading every page. The header is the first page's.
    pub async fn get_usage(
        &self,
        mut request: v1::GetUsageRequest,
    ) -> Result<v1::GetUsageResponse, ClientError> {
        let mut all = self.get_usage_page(request.clone()).await?;
        request.read = Some(not_older(request.read, all.header.as_ref()));
        while !all.next_page_token.is_empty() {
            request.page_token = all.next_page_token;
            let page = self.unary(Kind::SHORT, &request).await?;
            all.records.extend(page.records);
            all.until = page.until;
            all.next_page_token = page.next_page_token;
        }
        Ok(all)
    }
}
