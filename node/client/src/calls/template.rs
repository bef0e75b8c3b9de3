//! `TemplateService`. To create a sandbox from a template, set `template` in the request of [`Client::create`].

use sandkeeper_proto::v1;

use super::change;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::versions::{IMAGES, TEAMS};

impl Client {
    /// Creates a template. The call does not wait for its warm instances.
    pub async fn create_template(
        &self,
        request: v1::CreateTemplateRequest,
    ) -> Result<v1::CreateTemplateResponse, ClientError> {
        self.check_spec(request.spec.as_ref()).await?;
        change!(self, Kind::SHORT, request)
    }

    /// Returns one template, with the status of its warm pool.
    pub async fn get_template(
        &self,
        target: v1::TemplateRef,
        read: v1::ReadOptions,
    ) -> Result<v1::GetTemplateResponse, ClientError> {
        let request = v1::GetTemplateRequest { r#ref: Some(target), read: Some(read) };
        self.unary(Kind::SHORT, &request).await
    }

    /// Lists templates, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_templates(
        &self,
        request: v1::ListTemplatesRequest,
    ) -> Result<v1::ListTemplatesResponse, ClientError> {
        if !request.labels.is_empty() {
            self.require_version(IMAGES, "selecting templates by label").await?;
        }
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.templates, &mut page.next_page_token),
        )
        .await
    }

    /// Updates the fields that the request's mask names. A new specification replaces the warm instances. The call waits
    /// for the new ones until shortly before its deadline, and creates claim the old ones meanwhile.
    pub async fn update_template(
        &self,
        request: v1::UpdateTemplateRequest,
    ) -> Result<v1::UpdateTemplateResponse, ClientError> {
        self.check_spec(request.spec.as_ref()).await?;
        let kind = if request.spec.is_some() { Kind::LONG } else { Kind::SHORT };
        change!(self, kind, request)
    }

    /// Lets all namespaces use a template, or ends that.
    pub async fn share_template(
        &self,
        request: v1::ShareTemplateRequest,
    ) -> Result<v1::ShareTemplateResponse, ClientError> {
        self.require_version(TEAMS, "sharing a template").await?;
        change!(self, Kind::SHORT, request)
    }

    /// Deletes a template and terminates its warm instances. Sandboxes that were created from it keep running.
    pub async fn delete_template(
        &self,
        request: v1::DeleteTemplateRequest,
    ) -> Result<v1::DeleteTemplateResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }
}
