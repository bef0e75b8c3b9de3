//! `AccessService`: tokens, revocations and quotas.

pub(super) mod certificate;
pub(super) mod securing;
mod signers;
mod signing_key;
pub(super) mod ssh_key;
mod uses;

use futures::future::join_all;
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_pki::{Identity, Kind};
use sandkeeper_proto::v1::access_service_server::AccessService;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{
    AccessCommand, CallerId, Command, Credential, DERIVED_ACCESS_SINCE, Label, Outcome, PEOPLE_SINCE,
    Rejection, SandboxId, State, Token,
};
use sandkeeper_system::unix_time;
use tonic::{Request, Response, Status};

use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::{Fields, access, invalid, quota};
use super::status::{RpcResult, fault, rejected};
use super::{Api, Read};
use crate::access::Caller;

impl Api {
    /// Submits a command, and returns a state that includes it.
    pub(super) async fn change_access(
        &self,
        call: &Call,
        id: Option<CallerId>,
        command: AccessCommand,
    ) -> Result<Read, Status> {
        let (_, read) = self.submit_access(call, id, command).await?;
        Ok(read)
    }

    /// Submits a command, and returns its outcome with a state that includes it.
    pub(super) async fn submit_access(
        &self,
        call: &Call,
        id: Option<CallerId>,
        command: AccessCommand,
    ) -> Result<(Outcome, Read), Status> {
        let command = Command::Access(Box::new(command));
        let request = sandkeeper_statemachine::Request { actor: call.actor.clone(), id, command };
        let outcome = self.submit(request, call.deadline).await?;
        Ok((outcome, self.read(None, call.deadline).await?))
    }

    /// Creates or rotates a token. Returns the header and the token of the response.
    async fn change_token(
        &self,
        call: &Call,
        command: AccessCommand,
    ) -> Result<(Option<v1::ResponseHeader>, Option<v1::Token>), Status> {
        let (Outcome::Token(token), read) = self.submit_access(call, None, command).await? else {
            return Err(fault("the decision has an unexpected outcome"));
        };
        Ok((Some(self.header(&read)), Some(access::token(&read.state, &token, read.state.now(wall())))))
    }

    /// Rejects the revocation of a voter unless a majority of other voters responds. Without it, they could not remove it.
    async fn check_quorum_without(&self, name: &str) -> Result<(), Status> {
        let raft = &self.parts().raft;
        let voters: Vec<_> = raft.status().members.into_iter().filter(|member| member.voter).collect();
        if voters.iter().all(|voter| voter.member.name != name) {
            return Ok(());
        }
        let others = voters.iter().filter(|voter| voter.member.name != name);
        let responses =
            join_all(others.map(|voter| raft.describe_member(voter.node_id, &voter.member))).await;
        if responses.iter().flatten().count() > voters.len() / 2 {
            return Ok(());
        }
        Err(rejected(Rejection::FailedPrecondition(format!(
            "revoking node {name} would leave the cluster without a quorum; restore the other nodes, or remove it first \
             with `sandkeeper cluster remove {name}`"
        ))))
    }
}

#[sandkeeper_macros::service]
impl AccessService for Api {
    async fn who_am_i(&self, request: Request<v1::WhoAmIRequest>) -> RpcResult<v1::WhoAmIResponse> {
        let raft = &self.parts().raft;
        let state = raft.replica().state();
        Ok(Response::new(v1::WhoAmIResponse {
            header: Some(self.header_at(state.revision(), false)),
            secured: self.is_secured(),
            ..describe(&request, &state)
        }))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> RpcResult<v1::CreateTokenResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let new = access::new_token(request.get_ref()).map_err(rejected)?;
        let token = match (new.is_join_token, self.parts().raft.security().credentials()) {
            (false, _) => new.secret,
            (true, Some(credentials)) => format!("{}.{}", new.secret, credentials.ca_fingerprint()),
            (true, None) => {
                let why = format!("joining needs TLS; restart node {} with --tls-dir", self.node_name());
                return Err(rejected(Rejection::FailedPrecondition(why)));
            }
        };
        let (header, info) = self.change_token(&call, new.command).await?;
        Ok(Response::new(v1::CreateTokenResponse { header, token, info }))
    }

    async fn rotate_token(
        &self,
        request: Request<v1::RotateTokenRequest>,
    ) -> RpcResult<v1::RotateTokenResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let new = access::rotated_token(request.get_ref()).map_err(rejected)?;
        let (header, info) = self.change_token(&call, new.command).await?;
        Ok(Response::new(v1::RotateTokenResponse { header, token: new.secret, info }))
    }

    async fn keep_signing_key(
        &self,
        request: Request<v1::KeepSigningKeyRequest>,
    ) -> RpcResult<v1::KeepSigningKeyResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        self.signing_key(&call, &request.get_ref().key).await.map(Response::new)
    }

    async fn list_tokens(
        &self,
        request: Request<v1::ListTokensRequest>,
    ) -> RpcResult<v1::ListTokensResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let read = self.read(request.get_ref().read, call.deadline).await?;
        let now = read.state.now(wall());
        let encode = |token: &Token| {
            let wire = access::token(&read.state, token, now);
            let pending =
                self.inner.gate.uses().pending(&token.spec.name).filter(|used| *used >= token.created);
            v1::Token { last_use_time: pending.map_or(wire.last_use_time, |used| used.0), ..wire }
        };
        let tokens = read.state.tokens().filter(|token| token.login.is_none()).map(encode).collect();
        Ok(Response::new(v1::ListTokensResponse { header: Some(self.header(&read)), tokens }))
    }

    async fn list_sandbox_tokens(
        &self,
        request: Request<v1::ListSandboxTokensRequest>,
    ) -> RpcResult<v1::ListSandboxTokensResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let read = self.read(None, call.deadline).await?;
        let id = request.get_ref().sandbox_id.parse::<SandboxId>().ok();
        let namespace = id.and_then(|id| read.state.sandbox(&id)).map(|sandbox| &sandbox.spec.name.namespace);
        let tokens = namespace.map_or_default(|namespace| signers::tokens(&read.state, Some(namespace)));
        Ok(Response::new(v1::ListSandboxTokensResponse { header: Some(self.header(&read)), tokens }))
    }

    async fn list_url_signers(
        &self,
        request: Request<v1::ListUrlSignersRequest>,
    ) -> RpcResult<v1::ListUrlSignersResponse> {
        let read = self.read(None, Call::from_request(&request, DEFAULT_DEADLINE)?.deadline).await?;
        let (sandboxes, tokens) =
            read.scan(|state| Ok((signers::sandboxes(state), signers::tokens(state, None)))).await?;
        Ok(Response::new(v1::ListUrlSignersResponse { header: Some(self.header(&read)), sandboxes, tokens }))
    }

    async fn find_url_signer(
        &self,
        request: Request<v1::FindUrlSignerRequest>,
    ) -> RpcResult<v1::FindUrlSignerResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let secrets = self.parts().secrets.clone();
        let read = self.read(None, call.deadline).await?;
        let url = request.into_inner();
        let found = read.scan(move |state| Ok(signers::find(state, &secrets, &call.actor, &url))).await?;
        Ok(Response::new(v1::FindUrlSignerResponse {
            header: Some(self.header(&read)),
            ..found.unwrap_or_default()
        }))
    }

    async fn revoke_token(
        &self,
        request: Request<v1::RevokeTokenRequest>,
    ) -> RpcResult<v1::RevokeTokenResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let wire = request.get_ref();
        let name = access::token_name(&wire.name).map_err(rejected)?;
        let id = self.parts().retention.caller_id(&mut fields, &wire.request_id);
        fields.done().map_err(rejected)?;
        let read = self.change_access(&call, Some(id), AccessCommand::RevokeToken(name)).await?;
        Ok(Response::new(v1::RevokeTokenResponse { header: Some(self.header(&read)) }))
    }

    async fn revoke_certificates(
        &self,
        request: Request<v1::RevokeCertificatesRequest>,
    ) -> RpcResult<v1::RevokeCertificatesResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        // A revocation names only the path, so any cluster name serves for parsing it.
        let identity = Identity::from_path("cluster", &request.get_ref().identity)
            .map_err(|error| rejected(invalid("identity", error.to_string())))?;
        if identity.kind == Kind::Node {
            self.check_quorum_without(&identity.id).await?;
        }
        let command = AccessCommand::RevokeCertificates { identity: identity.path().into() };
        let read = self.change_access(&call, None, command).await?;
        Ok(Response::new(v1::RevokeCertificatesResponse { header: Some(self.header(&read)) }))
    }

    async fn list_revocations(
        &self,
        request: Request<v1::ListRevocationsRequest>,
    ) -> RpcResult<v1::ListRevocationsResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let read = self.read(request.get_ref().read, call.deadline).await?;
        let revocations = read
            .state
            .revocations()
            .map(|(identity, time)| v1::Revocation { identity: identity.to_owned(), revoke_time: time.0 })
            .collect();
        let header = Some(self.header(&read));
        Ok(Response::new(v1::ListRevocationsResponse { header, revocations }))
    }

    async fn secure_cluster(
        &self,
        request: Request<v1::SecureClusterRequest>,
    ) -> RpcResult<v1::SecureClusterResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let keep =
            request.get_ref().keep_tokens.iter().map(|name| fields.label("keep_tokens", name)).collect();
        fields.done().map_err(rejected)?;
        self.check_ready_to_secure(&request, &call).await?;
        let (Outcome::TokensRevoked(revoked), read) =
            self.submit_access(&call, None, AccessCommand::Secure { keep }).await?
        else {
            return Err(fault("the decision has an unexpected outcome"));
        };
        let revoked_tokens = revoked.iter().map(ToString::to_string).collect();
        Ok(Response::new(v1::SecureClusterResponse { header: Some(self.header(&read)), revoked_tokens }))
    }

    async fn set_quota(&self, request: Request<v1::SetQuotaRequest>) -> RpcResult<v1::SetQuotaResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let quota::Change { namespace, command } = quota::change(request.get_ref()).map_err(rejected)?;
        let read = self.change_access(&call, None, command).await?;
        let quota = Some(quota::quota(&read.state, namespace.as_ref()));
        let namespace_unused =
            read.scan(|state| Ok(namespace.is_some_and(|name| !state.namespaces().contains(&name)))).await?;
        Ok(Response::new(v1::SetQuotaResponse { header: Some(self.header(&read)), quota, namespace_unused }))
    }

    async fn get_quota(&self, request: Request<v1::GetQuotaRequest>) -> RpcResult<v1::GetQuotaResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let mut wire = request.into_inner();
        call.scope().claim(&mut wire.namespace)?;
        let namespace: Option<Label> = fields.optional("namespace", &wire.namespace);
        fields.done().map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let quotas = match &namespace {
            Some(namespace) => vec![quota::quota(&read.state, Some(namespace))],
            None => {
                read.state.quotas().map(|(namespace, _)| quota::quota(&read.state, Some(namespace))).collect()
            }
        };
        let shows_default = call.scope().namespace().is_none() && read.state.own_quota(None).is_some();
        let default_quota = shows_default.then(|| quota::quota(&read.state, None));
        Ok(Response::new(v1::GetQuotaResponse { header: Some(self.header(&read)), quotas, default_quota }))
    }
}

/// When the client certificate of a request expires, in Unix nanoseconds.
pub(super) fn certificate_expiry<T>(request: &Request<T>) -> Option<i64> {
    let certificate =
        request.extensions().get::<sandkeeper_transport::ConnectionInfo>()?.certificate.as_ref()?;
    Some(unix_time::to_nanos(certificate.not_after))
}

/// The caller of a request, as `WhoAmI` reports it.
fn describe<T>(request: &Request<T>, state: &State) -> v1::WhoAmIResponse {
    let connection = request.extensions().get::<sandkeeper_transport::ConnectionInfo>();
    let certificate = connection.and_then(|connection| connection.certificate.as_ref());
    let certified = |role: v1::Role| v1::WhoAmIResponse {
        credential: "certificate".to_owned(),
        name: certificate.and_then(|found| Some(found.identity.as_ref()?.id.clone())).unwrap_or_default(),
        role: role.into(),
        expire_time: certificate_expiry(request).unwrap_or(0),
        ..v1::WhoAmIResponse::default()
    };
    let principal = match Caller::from_request(request) {
        Caller::Anonymous => {
            return v1::WhoAmIResponse { credential: "none".to_owned(), ..v1::WhoAmIResponse::default() };
        }
        Caller::Agent(_) => return certified(v1::Role::Agent),
        Caller::Node(_) => return certified(v1::Role::Node),
        Caller::Client(principal) => principal,
    };
    let mut response = v1::WhoAmIResponse {
        name: principal.name.to_string(),
        namespace: principal.namespace.as_ref().map_or_default(ToString::to_string),
        grants: access::grants(principal.grants),
        on_behalf_of: principal.on_behalf_of.as_deref().unwrap_or_default().to_owned(),
        owner: state
            .owner_of(&principal)
            .filter(|_| state.cluster_version() >= PEOPLE_SINCE)
            .as_ref()
            .map(access::owner),
        signed_in: principal.subject.is_some(),
        ..certified(access::role(principal.role))
    };
    if let Credential::Token(proof) = &principal.credential {
        let token = state.reauthenticate(proof, state.now(wall())).ok();
        // The same field may have the expiry of a certificate, so it is not marked as a cluster time.
        let expires = token.and_then(|token| token.expires).map(|time| state.timeline().real_time(time));
        "token".clone_into(&mut response.credential);
        response.expire_time = expires.map_or(0, |time| time.0);
        response.expires_soon = token.is_some_and(|token| state.expires_soon(token, state.now(wall())));
        // An older node would ignore the id in a gateway's call.
        if state.cluster_version() >= DERIVED_ACCESS_SINCE {
            response.token_id = token.map_or_else(|| proof.token_id(), Token::id).to_string();
        }
    }
    response
}
