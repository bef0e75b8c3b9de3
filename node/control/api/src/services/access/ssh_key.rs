//! `SshKeyService`.

use sandkeeper_async::try_blocking;
use sandkeeper_control_consensus::wall_clock::wall;
use sandkeeper_proto::v1::ssh_key_service_server::SshKeyService;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::{
    AccessCommand, DERIVED_ACCESS_SINCE, Digest, Label, Rejection, SshCommand, SshPublicKey, Timestamp,
};
use tonic::{Request, Response, Status};

use super::certificate_expiry;
use crate::services::call::{Call, DEFAULT_DEADLINE};
use crate::services::convert::ssh_key::KeyQuery;
use crate::services::convert::{Fields, Page, ssh_key as convert};
use crate::services::scope::Confined;
use crate::services::status::{RpcResult, rejected, unavailable};
use crate::services::{Api, Read};
use crate::ssh_key::{SIGNATURE_DOMAIN, is_signed};

impl Api {
    /// Submits a command, and returns a state that includes it.
    async fn change_ssh(&self, call: &Call, command: SshCommand) -> Result<Read, Status> {
        self.change_access(call, None, AccessCommand::Ssh(command)).await
    }
}

/// Runs on a blocking thread, because a large RSA key takes milliseconds.
async fn check_signature(key: SshPublicKey, namespace: Label, signature: String) -> Result<(), Status> {
    if try_blocking(move || is_signed(&key, namespace.as_str(), &signature)).await.unwrap_or(false) {
        return Ok(());
    }
    let rule = format!(
        "must be the output of `printf %s NAMESPACE | ssh-keygen -Y sign -n {SIGNATURE_DOMAIN} -f KEY` for this \
         namespace and key"
    );
    Err(rejected(Rejection::invalid("signature", rule)))
}

/// The registration of a key that may log in.
fn resolve(read: &Read, digest: &Digest) -> Result<v1::SshKey, Status> {
    read.state.authenticate_ssh_key(digest, read.state.now(wall())).map(convert::key).map_err(rejected)
}

#[sandkeeper_macros::service]
impl SshKeyService for Api {
    async fn add_ssh_key(&self, request: Request<v1::AddSshKeyRequest>) -> RpcResult<v1::AddSshKeyResponse> {
        let certificate_expires = certificate_expiry(&request).map(Timestamp);
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let namespace = fields.label_or_default("namespace", &wire.namespace);
        let boxes_of = fields.optional("boxes_of", &wire.boxes_of);
        let key = fields.done().and_then(|()| convert::public_key(&wire.public_key));
        let key = key.map_err(rejected)?;
        let digest = key.digest;
        let is_signed = !wire.signature.is_empty();
        if is_signed {
            check_signature(key.clone(), namespace.clone(), wire.signature).await?;
        }
        let version = self.read(None, call.deadline).await?.state.cluster_version();
        let command = if is_signed && version >= DERIVED_ACCESS_SINCE {
            SshCommand::AddSigned { namespace, key, boxes_of, certificate_expires }
        } else {
            SshCommand::Add { namespace, key, boxes_of, certificate_expires }
        };
        let read = self.change_ssh(&call, command).await?;
        let key = resolve(&read, &digest)?;
        if call.scope().namespace().is_some_and(|own| own.as_str() != key.namespace) {
            return Err(unavailable("the key was removed at the same time; try again"));
        }
        Ok(Response::new(v1::AddSshKeyResponse { header: Some(self.header(&read)), key: Some(key) }))
    }

    async fn list_ssh_keys(
        &self,
        request: Request<v1::ListSshKeysRequest>,
    ) -> RpcResult<v1::ListSshKeysResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let query = KeyQuery::decode(&wire).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let Page { items: keys, next_token: next_page_token } =
            query.page(&read.state, &call.reach, read.state.now(wall()));
        Ok(Response::new(v1::ListSshKeysResponse { header: Some(self.header(&read)), keys, next_page_token }))
    }

    async fn remove_ssh_key(
        &self,
        request: Request<v1::RemoveSshKeyRequest>,
    ) -> RpcResult<v1::RemoveSshKeyResponse> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let mut fields = Fields::default();
        let namespace = fields.optional("namespace", &wire.namespace);
        let id = fields.parsed("id", &wire.id).unwrap_or_default();
        let request_id = self.parts().retention.caller_id(&mut fields, &wire.request_id);
        fields.done().map_err(rejected)?;
        let command = AccessCommand::Ssh(SshCommand::Remove { namespace, id });
        let read = self.change_access(&call, Some(request_id), command).await?;
        Ok(Response::new(v1::RemoveSshKeyResponse { header: Some(self.header(&read)) }))
    }

    async fn resolve_ssh_key(
        &self,
        request: Request<v1::ResolveSshKeyRequest>,
    ) -> RpcResult<v1::ResolveSshKeyResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.get_ref();
        let key = convert::public_key(&wire.public_key).map_err(rejected)?;
        let read = self.read(wire.read, call.deadline).await?;
        let key = Some(resolve(&read, &key.digest)?);
        Ok(Response::new(v1::ResolveSshKeyResponse { header: Some(self.header(&read)), key }))
    }

    async fn sign_up_ssh_key(
        &self,
        request: Request<v1::SignUpSshKeyRequest>,
    ) -> RpcResult<v1::SignUpSshKeyResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let wire = request.get_ref();
        let key = convert::public_key(&wire.public_key).map_err(rejected)?;
        let digest = key.digest;
        let read =
            self.change_ssh(&call, SshCommand::SignUp { key, quota: convert::quota(wire.limits) }).await?;
        let key = Some(resolve(&read, &digest)?);
        Ok(Response::new(v1::SignUpSshKeyResponse { header: Some(self.header(&read)), key }))
    }

    async fn get_ssh_host_key(
        &self,
        request: Request<v1::GetSshHostKeyRequest>,
    ) -> RpcResult<v1::GetSshHostKeyResponse> {
        let call = Call::from_request(&request, DEFAULT_DEADLINE)?;
        let secrets = &self.parts().secrets;
        let mut read = self.read(None, call.deadline).await?;
        let replaces = read.state.ssh_host_key().cloned();
        let new = match &replaces {
            None => Some(secrets.seal_host_key(rand::random())),
            Some(current) => secrets.reseal_host_key(current),
        };
        if let Some(key) = new {
            read = self.change_ssh(&call, SshCommand::SetHostKey { key, replaces }).await?;
        }
        // A call that was admitted to an open cluster must not get the key of the secured one.
        let may_read = call.actor.principal().is_some() || !read.state.is_secured();
        let key = read.state.ssh_host_key().filter(|_| may_read);
        let key = key.ok_or_else(|| unavailable("the cluster was secured at the same time; try again"))?;
        let seed = secrets.open_host_key(key).map_err(|why| rejected(Rejection::FailedPrecondition(why)))?;
        Ok(Response::new(v1::GetSshHostKeyResponse { header: Some(self.header(&read)), seed: seed.to_vec() }))
    }
}
