//! The tokens that a gateway issues have no more grants than the callers who asked for them.

use cluster_tests::{Cluster, ClusterOptions, shell};
use sandkeeper_client::Code;
use sandkeeper_client::v1::{self, Grant};

use super::harness::{Gateways, Scripts};

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_can_give_up_grants_but_not_gain_any() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    // It has the grant `process`, which includes `host-network` and `nesting`.
    let gateway = cluster.client_with_token(&cluster.create_token("edge", v1::Role::Gateway, "").await);
    let acting = gateway.acting_for("team", "bob").unwrap();
    for (asked, kept) in [
        (vec![], vec![]),
        (vec![Grant::HostPorts], vec![]),
        (vec![Grant::Nesting], vec![Grant::Nesting]),
        (vec![Grant::HostNetwork], vec![Grant::HostNetwork]),
        (vec![Grant::HostPorts, Grant::Process], vec![Grant::HostNetwork, Grant::Process]),
    ] {
        let client = acting.with_acting_grants(asked);
        assert_eq!(client.who_am_i().await.unwrap().grants().collect::<Vec<_>>(), kept);
        // The leader checks the principal again.
        let denial = client.create(shell("on-host", "sleep 600")).await.err().and_then(|error| error.code());
        assert_eq!(denial, (!kept.contains(&Grant::Process)).then_some(Code::PermissionDenied), "{kept:?}");
    }
    for invalid in
        [gateway.with_acting_grants([Grant::Process]), acting.with_acting_grants([Grant::Unspecified])]
    {
        assert_eq!(invalid.who_am_i().await.unwrap_err().code(), Some(Code::InvalidArgument));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with the pinned packages"]
async fn issued_tokens_have_the_grants_of_their_callers() {
    // The default network of a simulated agent is the host's.
    let agent_flags = vec!["--runtime=simulated".to_owned()];
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, agent_flags, ..Default::default() }).await;
    let gateways = Gateways::start(&cluster, 1).await;
    Scripts::new(&cluster, &gateways).pytest(&["test_grants.py"]).await;
}
