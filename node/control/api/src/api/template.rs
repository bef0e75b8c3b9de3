//! `TemplateService`.

use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::template_service_server::TemplateService;
use sandkeeper_statemachine::{Outcome, Rejection, Request as CoreRequest};
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::template::{self as convert, TemplateQuery};
use super::scope::Namespaced;
use super::status::{Answer, Problem, fault, rejected};

impl Api {
    /// Submits a create or an update. Returns the header and the template of its response.
    async fn change_template(
        &self,
        request: Result<CoreRequest, Rejection>,
        deadline: Instant,
    ) -> Result<(Option<v1::ResponseHeader>, Option<v1::Template>), Status> {
        match self.submit(request.map_err(rejected)?, deadline).await? {
            Outcome::Template { template, pool } => {
                Ok((Some(self.header_written(template.revision)), Some(convert::template(&template, *pool))))
            }
            Outcome::Done => {
                let text = "the request was already applied, and its template has since been deleted";
                Err(Problem::new(Code::NotFound, "TEMPLATE_NOT_FOUND", text).status())
            }
            _ => Err(fault("unexpected outcome for a template command")),
        }
    }
}

#[sandkeeper_macros::service]
impl TemplateService for Api {
    async fn create_template(
        &self,
        request: Request<v1::CreateTemplateRequest>,
    ) -> Answer<v1::CreateTemplateResponse> {
        let (call, mut wire) = Call::confined(request, DEFAULT_DEADLINE)?;
        self.seal_template(wire.spec.as_mut(), wire.r#ref.as_ref(), &wire.request_id)?;
        let command = convert::create(&wire, call.actor, &self.parts().retention);
        let (header, template) = self.change_template(command, call.deadline).await?;
        Ok(Response::new(v1::CreateTemplateResponse { header, template }))
    }

    async fn get_template(
        &self,
        request: Request<v1::GetTemplateRequest>,
    ) -> Answer<v1::GetTemplateResponse> {
        let (call, mut wire) = (Call::of(&request, DEFAULT_DEADLINE)?, request.into_inner());
        let (confined, name) = (wire.confine(&call.scope()), convert::only_template_ref(wire.r#ref.as_ref()));
        let read = self.read(wire.read, call.deadline).await?;
        let found = name.and_then(|name| read.state.template(&name).ok_or(Rejection::TemplateNotFound(name)));
        if !found.as_ref().is_ok_and(|found| found.shared.is_some()) {
            confined?;
        }
        let found = found.map_err(rejected)?;
        let mut template = Some(convert::template(found, read.state.pool_status(found, wall())));
        call.scope().redact_templates(&mut template);
        Ok(Response::new(v1::GetTemplateResponse { header: Some(self.header(&read)), template }))
    }

    async fn list_templates(
        &self,
        request: Request<v1::ListTemplatesRequest>,
    ) -> Answer<v1::ListTemplatesResponse> {
        let (call, wire) = Call::confined(request, DEFAULT_DEADLINE)?;
        let query = TemplateQuery::decode(&wire).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let (mut templates, next_page_token) = query.page(&read.state, wall());
        call.scope().redact_templates(&mut templates);
        let header = Some(self.header(&read));
        Ok(Response::new(v1::ListTemplatesResponse { header, templates, next_page_token }))
    }

    async fn update_template(
        &self,
        request: Request<v1::UpdateTemplateRequest>,
    ) -> Answer<v1::UpdateTemplateResponse> {
        let (call, mut wire) = Call::confined(request, DEFAULT_DEADLINE)?;
        self.seal_template(wire.spec.as_mut(), wire.r#ref.as_ref(), &wire.request_id)?;
        let command = convert::update(&wire, call.actor, &self.parts().retention);
        let (header, template) = self.change_template(command, call.deadline).await?;
        Ok(Response::new(v1::UpdateTemplateResponse { header, template }))
    }

    async fn share_template(
        &self,
        request: Request<v1::ShareTemplateRequest>,
    ) -> Answer<v1::ShareTemplateResponse> {
        let (command, deadline) = self.command(request, convert::share)?;
        let (header, template) = self.change_template(Ok(command), deadline).await?;
        Ok(Response::new(v1::ShareTemplateResponse { header, template }))
    }

    async fn delete_template(
        &self,
        request: Request<v1::DeleteTemplateRequest>,
    ) -> Answer<v1::DeleteTemplateResponse> {
        let header = Some(self.delete(self.command(request, convert::delete)?).await?);
        Ok(Response::new(v1::DeleteTemplateResponse { header }))
    }
}
