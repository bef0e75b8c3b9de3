//! `SecretService` and `EgressService`.

mod confirm;
mod reencrypt;

use sandkeeper_control_wire::egress_rules;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::egress_service_server::EgressService;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::secret_service_server::SecretService;
use sandkeeper_statemachine::{AccessCommand, CallerId, EgressCommand, EgressRules, Label, Rejection};
use sandkeeper_vocabulary::capabilities;
use tonic::{Request, Response, Status};

use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::sandbox::target::only_sandbox_ref;
use super::convert::{Fields, egress as convert};
use super::scope::Confined;
use super::status::{RpcResult, rejected};
use super::{Api, Read};

impl Api {
    /// Submits a command, and returns a state that includes it.
    async fn change_egress(
        &self,
        call: &Call,
        id: Option<CallerId>,
        command: EgressCommand,
    ) -> Result<Read, Status> {
        self.change_access(call, id, AccessCommand::Egress(command)).await
    }
}

#[sandkeeper_macros::service]
impl SecretService for Api {
    async fn set_secret(&self, request: Request<v1::SetSecretRequest>) -> RpcResult<v1::SetSecretResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let mut new = convert::new_secret(&mut fields, &wire);
        let caller = self.parts().retention.caller_id(&mut fields, &wire.request_id);
        fields.done().map_err(rejected)?;
        let namespace = new.namespace.clone();
        let name = new.name.clone();
        new.sealed = self.secret_keys()?.seal_named(&namespace, &caller.id.to_string(), &name, &wire.value);
        let read = self.change_egress(&call, Some(caller), EgressCommand::SetSecret(new)).await?;
        let Some(secret) = read.state.secret(&namespace, &name).map(convert::secret) else {
            return Err(rejected(Rejection::SecretNotFound { namespace, name }));
        };
        let header = Some(self.header(&read));
        let warning = self.confirm_dependents(read.state, Some(&namespace), Some(&name), call.deadline).await;
        Ok(Response::new(v1::SetSecretResponse { header, secret: Some(secret), warning }))
    }

    async fn list_secrets(
        &self,
        request: Request<v1::ListSecretsRequest>,
    ) -> RpcResult<v1::ListSecretsResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let namespace = fields.label_or_default("namespace", &wire.namespace);
        fields.done().map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let secrets = read.state.secrets_in(&namespace).map(convert::secret).collect();
        Ok(Response::new(v1::ListSecretsResponse { header: Some(self.header(&read)), secrets }))
    }

    async fn delete_secret(
        &self,
        request: Request<v1::DeleteSecretRequest>,
    ) -> RpcResult<v1::DeleteSecretResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let namespace = fields.label_or_default("namespace", &wire.namespace);
        let name = convert::secret_name(&mut fields, &wire.name);
        let caller = self.parts().retention.caller_id(&mut fields, &wire.request_id);
        fields.done().map_err(rejected)?;
        let command = EgressCommand::DeleteSecret { namespace: namespace.clone(), name: name.clone() };
        let read = self.change_egress(&call, Some(caller), command).await?;
        let header = Some(self.header(&read));
        let warning = self.confirm_dependents(read.state, Some(&namespace), Some(&name), call.deadline).await;
        Ok(Response::new(v1::DeleteSecretResponse { header, warning }))
    }

    async fn list_secrets_keys(
        &self,
        request: Request<v1::ListSecretsKeysRequest>,
    ) -> RpcResult<v1::ListSecretsKeysResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let keys = self.secret_keys()?;
        let read = self.read(None, call.deadline).await?;
        let keys = read.scan(move |state| Ok(keys.usage(state))).await?;
        Ok(Response::new(v1::ListSecretsKeysResponse { header: Some(self.header(&read)), keys }))
    }

    async fn reencrypt_secrets(
        &self,
        request: Request<v1::ReencryptSecretsRequest>,
    ) -> RpcResult<v1::ReencryptSecretsResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        Ok(Response::new(v1::ReencryptSecretsResponse { done: self.reencrypt(&call).await? }))
    }
}

#[sandkeeper_macros::service]
impl EgressService for Api {
    async fn set_egress_policy(
        &self,
        request: Request<v1::SetEgressPolicyRequest>,
    ) -> RpcResult<v1::SetEgressPolicyResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let convert::PolicyChange { namespace, command } = convert::policy(&wire).map_err(rejected)?;
        let read = self.change_egress(&call, None, command).await?;
        let header = Some(self.header(&read));
        let warning = self.confirm_dependents(read.state, namespace.as_ref(), None, call.deadline).await;
        Ok(Response::new(v1::SetEgressPolicyResponse { header, warning }))
    }

    async fn list_egress_policies(
        &self,
        request: Request<v1::ListEgressPoliciesRequest>,
    ) -> RpcResult<v1::ListEgressPoliciesResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let wanted: Option<Label> = fields.optional("namespace", &wire.namespace);
        fields.done().map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let encode = |(namespace, rules): (&Label, &EgressRules)| v1::EgressPolicy {
            namespace: namespace.to_string(),
            rules: Some(egress_rules(rules)),
            reverse_forwarding: rules.reverse_forwarding.is_some(),
            inherited: read.state.own_egress_policy(namespace).is_none(),
        };
        let policies = match &wanted {
            Some(namespace) => read
                .state
                .egress_policy(namespace)
                .map(|rules| encode((namespace, rules)))
                .into_iter()
                .collect(),
            None => read.state.egress_policies().map(encode).collect(),
        };
        let is_wanted = |namespace: &&Label| wanted.as_ref().is_none_or(|wanted| wanted == *namespace);
        let default = read.state.default_egress_policy().filter(|_| wanted.is_none());
        Ok(Response::new(v1::ListEgressPoliciesResponse {
            header: Some(self.header(&read)),
            policies,
            default_policy: default.map(egress_rules),
            default_reverse_forwarding: default.is_some_and(|rules| rules.reverse_forwarding.is_some()),
            exempt_namespaces: read
                .state
                .exempt_namespaces()
                .filter(is_wanted)
                .map(ToString::to_string)
                .collect(),
        }))
    }

    async fn list_egress_authorities(
        &self,
        request: Request<v1::ListEgressAuthoritiesRequest>,
    ) -> RpcResult<v1::ListEgressAuthoritiesResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let read = self.read(None, call.deadline).await?;
        let authorities = read.scan(|state| Ok(convert::authorities(state))).await?;
        Ok(Response::new(v1::ListEgressAuthoritiesResponse { header: Some(self.header(&read)), authorities }))
    }

    async fn rotate_egress_authority(
        &self,
        request: Request<v1::RotateEgressAuthorityRequest>,
    ) -> RpcResult<v1::RotateEgressAuthorityResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.secret_keys()?;
        let new = self
            .parts()
            .secrets
            .new_authority()
            .map_err(|why| rejected(Rejection::FailedPrecondition(why)))?;
        let read = self.change_egress(&call, None, EgressCommand::RotateAuthority(new)).await?;
        Ok(Response::new(v1::RotateEgressAuthorityResponse { header: Some(self.header(&read)) }))
    }

    async fn get_egress_log(
        &self,
        request: Request<v1::GetEgressLogRequest>,
    ) -> RpcResult<v1::GetEgressLogResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let wanted = only_sandbox_ref(wire.r#ref.as_ref()).map_err(rejected)?;
        let state = self.read(None, call.deadline).await?.state;
        let sandbox = call.scope().find(&state, &wanted).map_err(rejected)?;
        let agent = sandbox.status.agent.as_ref().and_then(|agent| state.agent(agent));
        if agent.is_some_and(|agent| {
            !agent.spec.effective_capabilities().features.contains(capabilities::EGRESS_NAMES)
        }) {
            // It has no proxy, and may not know the task.
            return Ok(Response::new(v1::GetEgressLogResponse { log: Some(v1::EgressLog::default()) }));
        }
        // Holding a state forces copy-on-write.
        drop(state);
        let result = self.run_task(&call, wire.r#ref, Task::EgressLog(v1::EgressLogTask {})).await?;
        Ok(Response::new(v1::GetEgressLogResponse { log: Some(*result.egress_log.unwrap_or_default()) }))
    }
}
