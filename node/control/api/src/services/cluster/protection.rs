//! The cluster's hardening, and the keys that restore its backups.

use sandkeeper_async::try_blocking;
use sandkeeper_control_leader::secrets::escrow;
use sandkeeper_pki::{CertificateInfo, split_certificates};
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    AccessCommand, Actor, Command, PROTECTION_SINCE, ProtectionChange, Rejection, Request,
};
use sandkeeper_transport::tls::Credentials;
use tokio::time::Instant;
use tonic::Status;
use tracing::warn;

use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::{fault, rejected};

fn fingerprint_of(pem: &str) -> String {
    CertificateInfo::from_pem(pem).map_or_default(|info| info.fingerprint)
}

impl Api {
    pub(super) async fn protection(&self, call: &Call) -> Result<v1::GetProtectionResponse, Status> {
        let read = self.read(None, call.deadline).await?;
        let protection = read.state.protection();
        Ok(v1::GetProtectionResponse {
            header: Some(self.header(&read)),
            hardened: protection.hardened,
            root: self.parts().raft.security().credentials().map_or_default(Credentials::ca_fingerprint),
            saved_root: protection.saved_root.as_deref().map_or_default(fingerprint_of),
        })
    }

    pub(super) async fn apply_protection(
        &self,
        call: &Call,
        request: v1::SetProtectionRequest,
    ) -> Result<v1::SetProtectionResponse, Status> {
        let saved =
            (!request.saved_root.is_empty()).then(|| self.own_root(&request.saved_root)).transpose()?;
        let changes =
            [request.hardened.map(ProtectionChange::Hardened), saved.map(ProtectionChange::KeysSaved)];
        for change in changes.into_iter().flatten() {
            self.change_protection(call.actor.clone(), change, call.deadline).await?;
        }
        let read = self.read(None, call.deadline).await?;
        Ok(v1::SetProtectionResponse { header: Some(self.header(&read)) })
    }

    /// This node's root in PEM, if it has that fingerprint.
    fn own_root(&self, fingerprint: &str) -> Result<String, Status> {
        let credentials = self.own_credentials()?;
        let own = credentials.ca_fingerprint();
        let roots = split_certificates(&credentials.ca_pem()).unwrap_or_default();
        let root = roots.into_iter().find(|root| own == fingerprint && fingerprint_of(root) == own);
        root.ok_or_else(|| {
            rejected(Rejection::FailedPrecondition(format!(
                "these are not the keys of the cluster's current CA, which has the fingerprint {own}; use the directory \
                 that the latest rotation has updated"
            )))
        })
    }

    async fn change_protection(
        &self,
        actor: Actor,
        change: ProtectionChange,
        deadline: Instant,
    ) -> Result<(), Status> {
        let command = Command::Access(Box::new(AccessCommand::Protect(change)));
        self.submit(Request { actor, id: None, command }, deadline).await.map(drop)
    }

    /// Makes sure that the state has this node's secrets keys. Returns false if the cluster cannot keep them.
    pub(super) async fn escrow(&self, actor: Actor, deadline: Instant) -> Result<bool, Status> {
        let Some(credentials) = self.parts().raft.security().credentials().cloned() else { return Ok(false) };
        let Some(keys) = self.parts().secrets.keys() else { return Ok(false) };
        let state = self.read(None, deadline).await?.state;
        // In an open cluster, anybody could have named the saved root.
        if state.cluster_version() < PROTECTION_SINCE || !state.is_secured() {
            return Ok(false);
        }
        let protection = state.protection();
        let before = protection.clone();
        let deposit =
            move || escrow::deposit(&keys, &credentials.ca_pem(), &credentials.ca_fingerprint(), &protection);
        let change = try_blocking(deposit).await.map_err(|error| fault(&error.to_string()))?;
        let Some(change) = change.map_err(|error| fault(&error.to_string()))? else { return Ok(false) };
        if before.clone().after(&change) != before {
            self.change_protection(actor, change, deadline).await?;
        }
        Ok(true)
    }

    /// Escrows the keys before a backup. A backup without them is still better than none, so a failure is only logged.
    pub async fn escrow_for_backup(&self, actor: Actor, deadline: Instant) {
        if let Err(status) = self.escrow(actor, deadline).await {
            warn!(error = status.message(), "cannot put the secrets keys into the backup");
        }
    }
}
