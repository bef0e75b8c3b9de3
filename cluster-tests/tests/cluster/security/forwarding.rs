//! The leader does not take a peer's word for who gave a command, and a node takes no client's.

use cluster_tests::{Cluster, ClusterOptions, Raw, Security, refused};
use sandkeeper_client::{Code, v1};
use sandkeeper_proto::internal::ForwardRequest;
use sandkeeper_proto::internal::peer_service_client::PeerServiceClient;
use sandkeeper_statemachine::{
    AccessCommand, Actor, Command, Credential, Grants, Principal, QuotaChange, Request, Role, TokenProof,
};

async fn secured() -> Cluster {
    let options = ClusterOptions { agents: 0, security: Security::Secured, ..ClusterOptions::default() };
    Cluster::start_with(ClusterOptions { election_ms: Some(2_000), ..options }).await
}

/// Forwards a command as a control node does, and returns the encoded response as text.
async fn forward(peer: &Raw, actor: Actor, command: Command) -> String {
    let request = Request { actor, id: None, command };
    let command = bincode::serde::encode_to_vec(&request, bincode::config::standard()).unwrap().into();
    let requests = futures::stream::iter([ForwardRequest {
        id: 1,
        command,
        deadline_millis: 10_000,
        ..Default::default()
    }]);
    let requests = futures::StreamExt::chain(requests, futures::stream::pending());
    let mut responses =
        PeerServiceClient::new(peer.transport()).forward(requests).await.unwrap().into_inner();
    String::from_utf8_lossy(&responses.message().await.unwrap().unwrap().outcome).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_principal_on_a_forwarded_command_changes_nothing() {
    let cluster = secured().await;
    let user = cluster.create_token("ci", v1::Role::User, "team").await;
    let admin = cluster.create_token("root", v1::Role::Admin, "").await;
    let leader = cluster.wait_leader().await;
    let follower = &cluster.nodes[cluster.follower().await].name;
    let peer = Raw::dialed(&cluster.nodes[leader].peer, &cluster.dialer_of(&format!("node/{follower}")));
    let status =
        cluster.raw(cluster.follower().await).cluster().get_status(v1::GetStatusRequest {}).await.unwrap();
    let peer = peer.with_metadata("sandkeeper-from-node", &status.get_ref().node_id);
    let as_admin = |name: &str, secret: &str| {
        let (name, credential) = (name.into(), Credential::Token(TokenProof::of(secret)));
        let (role, grants) = (Role::Admin, Grants::ALL);
        Actor::Principal(
            Principal {
                name,
                credential,
                role,
                namespace: None,
                grants,
                on_behalf_of: None,
                subject: None,
                acts_for: None,
            }
            .into(),
        )
    };
    let set_quota = || {
        let change = QuotaChange { sandboxes: Some(Some(1)), ..QuotaChange::default() };
        Command::Access(Box::new(AccessCommand::SetQuota { namespace: "team".parse().unwrap(), change }))
    };

    let before = cluster.settled_status().await;
    for (actor, expected) in [
        (as_admin("root", "skt_guessed"), "the token is unknown"),
        (as_admin("root", &user), "does not match its token"),
        (as_admin("ci", &user), "does not match its token"),
        (Actor::Client("token root".into()), "no token or client certificate"),
        (Actor::Authenticated("token root".into()), "only a client's command"),
        (Actor::Agent("a1".parse().unwrap()), "only a client's command"),
        (Actor::Leader, "only a client's command"),
    ] {
        let response = forward(&peer, actor.clone(), set_quota()).await;
        assert!(response.contains(expected), "{actor:?}: {response}");
    }
    assert_eq!(cluster.settled_status().await, before);

    forward(&peer, as_admin("root", &admin), set_quota()).await;
    let quotas = cluster.raw(leader).access().get_quota(v1::GetQuotaRequest::default()).await.unwrap();
    assert_eq!(quotas.get_ref().quotas.len(), 1, "the real principal is accepted");
}

#[tokio::test(flavor = "multi_thread")]
async fn metadata_gives_a_client_no_other_identity() {
    let cluster = secured().await;
    let user = cluster.create_token("ci", v1::Role::User, "team").await;
    let raw = Raw::dialed(&cluster.nodes[0].api, &cluster.dialer());
    let claiming =
        raw.with_metadata("sandkeeper-forwarded", "1").with_metadata("sandkeeper-actor", "token root");
    let tokens = v1::ListTokensRequest::default();
    refused("no token", claiming.access().list_tokens(tokens).await)
        .is(Code::Unauthenticated, "UNAUTHENTICATED");

    let claiming = claiming.with_token(&user);
    refused("a user", claiming.access().list_tokens(tokens).await)
        .is(Code::PermissionDenied, "PERMISSION_DENIED");
    let acting = claiming.with_metadata("sandkeeper-acting-namespace", "other");
    let listed = acting.sandboxes().list_sandboxes(v1::ListSandboxesRequest::default()).await;
    refused("a user as a gateway", listed).is(Code::PermissionDenied, "PERMISSION_DENIED");

    let agent = Raw::dialed(&cluster.nodes[0].api, &cluster.dialer_of("agent/a1"));
    let listed = agent.sandboxes().list_sandboxes(v1::ListSandboxesRequest::default()).await;
    refused("an agent", listed).is(Code::PermissionDenied, "PERMISSION_DENIED");
}
