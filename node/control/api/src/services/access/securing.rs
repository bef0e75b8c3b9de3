//! Checks that securing an open cluster would lock nobody out.

use std::time::Duration;

use futures::future::join_all;
use sandkeeper_control_consensus::raft::peers::reason;
use sandkeeper_control_log::raft_types::Member;
use sandkeeper_proto::v1::cluster_service_client::ClusterServiceClient;
use sandkeeper_proto::v1::{self};
use sandkeeper_statemachine::Rejection;
use sandkeeper_transport::tls::Dialer;
use sandkeeper_transport::{ConnectionInfo, Keepalive, endpoint};
use tokio::time::timeout;
use tonic::{Request, Status};

use crate::services::Api;
use crate::services::call::Call;
use crate::services::status::rejected;

/// How long a member may take to report its status.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

impl Api {
    pub(in crate::services) async fn check_ready_to_secure(
        &self,
        request: &Request<v1::SecureClusterRequest>,
        call: &Call,
    ) -> Result<(), Status> {
        let not_ready =
            |why: &str| rejected(Rejection::FailedPrecondition(format!("cannot secure the cluster: {why}")));
        let raft = &self.parts().raft;
        if self.read(None, call.deadline).await?.state.is_secured() {
            return Ok(());
        }
        let Some(credentials) = raft.security().credentials() else {
            return Err(not_ready(&format!(
                "node {} has no certificate; create certificates with `sandkeeper tls init`, and restart the control \
                 nodes one at a time with --tls-dir",
                self.node_name()
            )));
        };
        let uses_tls = request.extensions().get::<ConnectionInfo>().is_some_and(|connection| connection.tls);
        if !uses_tls || call.actor.principal().is_none() {
            return Err(not_ready(
                "you would be locked out; run the command with --ca-file and an admin's certificate or token, as in the \
                 client.env that `sandkeeper tls init` wrote",
            ));
        }
        let dialer = Dialer::member(credentials.clone());
        let members = raft.status().members;
        // Each member must respond over TLS, and only it knows which of its agents lack a certificate.
        let statuses = join_all(members.iter().map(|member| status_over_tls(&dialer, &member.member))).await;
        let mut agents = Vec::new();
        for (member, status) in members.iter().zip(statuses) {
            let status = status.map_err(|why| {
                not_ready(&format!(
                    "node {} does not respond over TLS ({why}); start it with --tls-dir, or remove it",
                    member.member.name
                ))
            })?;
            agents.extend(status.unauthenticated_agents);
        }
        agents.sort_unstable();
        agents.dedup();
        if agents.is_empty() || request.get_ref().force {
            return Ok(());
        }
        Err(not_ready(&format!(
            "agents without a certificate would be disconnected, such as {}; restart them with --join-token or \
             --tls-dir, or add --force",
            agents.join(", ")
        )))
    }
}

async fn status_over_tls(dialer: &Dialer, member: &Member) -> Result<v1::GetStatusResponse, String> {
    let keepalive = Keepalive { interval: SURVEY_TIMEOUT, timeout: SURVEY_TIMEOUT };
    let endpoint = endpoint(&member.api_address, keepalive).map_err(|error| error.to_string())?;
    let mut client = ClusterServiceClient::new(dialer.connect_lazy(&endpoint, SURVEY_TIMEOUT));
    let status = timeout(SURVEY_TIMEOUT, client.get_status(v1::GetStatusRequest {})).await;
    Ok(status.map_err(|_| "timed out".to_owned())?.map_err(|status| reason(&status))?.into_inner())
}
