//! `TemplateService`.

use std::time::Duration;

use sandkeeper_control_consensus::replica::View;
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1::template_service_server::TemplateService;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{
    Command, Outcome, Rejection, Request as CoreRequest, TemplateAction, TemplateCommand,
};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE, DEFAULT_LONG_DEADLINE};
use super::convert::Page;
use super::convert::template::{self as convert, TemplateQuery};
use super::scope::{Confined, Namespaced};
use super::status::{Problem, RpcResult, fault, rejected};
use super::submit::Submission;

/// The part of a deadline that is kept for ending a rollout, if that is less than half of it.
const END_OF_ROLLOUT: Duration = Duration::from_secs(3);
/// A caller with a deadline up to this wants the outdated instances gone, such as to withdraw a secret. It is below every
/// default deadline.
const WITHDRAWING_DEADLINE: Duration = Duration::from_secs(8);

impl Api {
    /// Submits a command, and waits until no create can claim an instance that it has outdated. Shortly before the
    /// deadline it gives up the outdated ones, unless no new one is ready and the caller has not chosen a short deadline.
    async fn roll_out(&self, request: CoreRequest, deadline: Instant) -> Result<Outcome, Status> {
        let actor = request.actor.clone();
        let withdraws = deadline.saturating_duration_since(Instant::now()) <= WITHDRAWING_DEADLINE;
        let template = match self.submit(request, deadline).await? {
            Outcome::Template { template, .. } => template,
            other => return Ok(other),
        };
        let until = deadline - END_OF_ROLLOUT.min(deadline.saturating_duration_since(Instant::now()) / 2);
        let is_over = |view: &View| {
            view.state.revision() >= template.revision
                && !view.state.is_rolling_out(&template.name, template.version)
        };
        if let Ok(view) = self.unless_stopped(self.parts().raft.replica().wait_for(until, is_over)).await? {
            let now = view.state.template(&template.name).unwrap_or(&template);
            // A rollout whose new instances fail is over too, but keeps the outdated ones.
            if !(withdraws && view.state.has_only_outdated_instances(now)) {
                let pool = Box::new(view.state.pool_status(now, view.state.now(wall())));
                return Ok(Outcome::Template { pool, template });
            }
        }
        let state = self.parts().raft.replica().state();
        if let Some(now) =
            state.template(&template.name).filter(|now| !withdraws && state.has_only_outdated_instances(now))
        {
            let pool = state.pool_status(now, state.now(wall())).still_rolling_out();
            return Ok(Outcome::Template { pool: Box::new(pool), template });
        }
        // An update that changes nothing ends the rollout, and gives up the outdated instances.
        let action = TemplateAction::Update {
            expected_revision: None,
            spec: None,
            keep_secrets: Vec::new(),
            warm_min: None,
            warm_max: None,
        };
        let command = Command::Template(Box::new(TemplateCommand { name: template.name, action }));
        self.submit(CoreRequest { actor, id: None, command }, deadline).await
    }

    /// The header and the template of a response.
    fn changed_template(
        &self,
        outcome: Outcome,
    ) -> Result<(Option<v1::ResponseHeader>, Option<v1::Template>), Status> {
        match outcome {
            Outcome::Template { template, pool } => {
                Ok((Some(self.header_written(template.revision)), Some(convert::template(&template, *pool))))
            }
            Outcome::Done => {
                let text = "the request was already applied, and its template has since been deleted";
                Err(Problem::new(Reason::TemplateNotFound, text).status())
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
    ) -> RpcResult<v1::CreateTemplateResponse> {
        let Confined { call, mut wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        self.seal_template(wire.spec.as_mut(), wire.r#ref.as_ref(), &wire.request_id)?;
        let command = convert::create(&wire, call.actor, &self.parts().retention);
        let (header, template) =
            self.changed_template(self.submit(command.map_err(rejected)?, call.deadline).await?)?;
        Ok(Response::new(v1::CreateTemplateResponse { header, template }))
    }

    async fn get_template(
        &self,
        request: Request<v1::GetTemplateRequest>,
    ) -> RpcResult<v1::GetTemplateResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut wire = request.into_inner();
        let confined = wire.confine(&call.scope());
        let name = convert::only_template_ref(wire.r#ref.as_ref());
        let read = self.read(wire.read, call.deadline).await?;
        let found = name.and_then(|name| read.state.template(&name).ok_or(Rejection::TemplateNotFound(name)));
        // Anybody may read a shared template. For all other names, the confinement decides first, so that it hides
        // which exist.
        if !found.as_ref().is_ok_and(|found| found.shared.is_some()) {
            confined?;
        }
        let found = found.map_err(rejected)?;
        let mut template =
            Some(convert::template(found, read.state.pool_status(found, read.state.now(wall()))));
        call.scope().redact_templates(&mut template);
        Ok(Response::new(v1::GetTemplateResponse { header: Some(self.header(&read)), template }))
    }

    async fn list_templates(
        &self,
        request: Request<v1::ListTemplatesRequest>,
    ) -> RpcResult<v1::ListTemplatesResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let query = TemplateQuery::decode(&wire).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let Page { items: mut templates, next_token: next_page_token } =
            query.page(&read.state, read.state.now(wall()));
        call.scope().redact_templates(&mut templates);
        let header = Some(self.header(&read));
        Ok(Response::new(v1::ListTemplatesResponse { header, templates, next_page_token }))
    }

    async fn update_template(
        &self,
        request: Request<v1::UpdateTemplateRequest>,
    ) -> RpcResult<v1::UpdateTemplateResponse> {
        let Confined { call, mut wire } = Call::confined(request, DEFAULT_LONG_DEADLINE)?;
        self.seal_template(wire.spec.as_mut(), wire.r#ref.as_ref(), &wire.request_id)?;
        let command = convert::update(&wire, call.actor, &self.parts().retention);
        let (header, template) =
            self.changed_template(self.roll_out(command.map_err(rejected)?, call.deadline).await?)?;
        Ok(Response::new(v1::UpdateTemplateResponse { header, template }))
    }

    async fn share_template(
        &self,
        request: Request<v1::ShareTemplateRequest>,
    ) -> RpcResult<v1::ShareTemplateResponse> {
        let Submission { request: command, deadline } = self.decode(request, convert::share)?;
        let (header, template) = self.changed_template(self.submit(command, deadline).await?)?;
        Ok(Response::new(v1::ShareTemplateResponse { header, template }))
    }

    async fn delete_template(
        &self,
        request: Request<v1::DeleteTemplateRequest>,
    ) -> RpcResult<v1::DeleteTemplateResponse> {
        let header = Some(self.delete(self.decode(request, convert::delete)?).await?);
        Ok(Response::new(v1::DeleteTemplateResponse { header }))
    }
}
