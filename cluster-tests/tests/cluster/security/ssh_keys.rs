//! SSH keys through the command line and the API, with each role.

use cluster_tests::{Cluster, ClusterOptions, Security};
use sandkeeper_client::{Code, v1};

pub const ADA: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIIMIOdpdU8vpFECGL/dCYoZydVJmn3pgAGfShxTtqzAg";
const ADA_FINGERPRINT: &str = "SHA256:71t592rpbvtp/EFYHEFneYR7XwXO8mjLLRAOQtayQ/o";
const BOB: &str = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIIoC3iVPvt6tN5xEIZH3iuf5BRI1byYsDbOnuYdJdTO+";

#[tokio::test(flavor = "multi_thread")]
async fn ssh_keys_are_managed_by_users_and_resolved_by_gateways() {
    let options = ClusterOptions { agents: 0, security: Security::Secured, ..Default::default() };
    let cluster = Cluster::start_with(options).await;
    let ada = cluster.create_token("ada", v1::Role::User, "ada").await;
    let gateway = cluster.create_token("gateway", v1::Role::Gateway, "").await;
    let gateways = [0, 1, 2].map(|node| cluster.client_with_token_of(&[node], &gateway));
    let resolve = |key: &str| v1::ResolveSshKeyRequest { public_key: key.into(), read: None };
    let file = |name: &str, text: String| {
        std::fs::write(cluster.folder().join(name), text).unwrap();
        cluster.folder().join(name).display().to_string()
    };

    let private = file("private", "-----BEGIN OPENSSH PRIVATE KEY-----\nsecret\n".into());
    let ended = cluster.try_cli(&format!("ssh-key add {private}")).await;
    assert!(ended.code == Some(2) && ended.stderr.contains("is a private key"), "{ended:?}");
    let mixed = file("mixed", format!("{ADA}\nno-pty {BOB}\n"));
    assert!(cluster.try_cli(&format!("ssh-key add {mixed}")).await.stderr.contains("line 2 has options"));
    assert_eq!(cluster.cli("ssh-key list -A").await, "No SSH keys.\n");

    let both = file("both", format!("\u{feff}# Team\r\n{ADA} ada@laptop\r\n\r\n{BOB}\r\n"));
    let added = cluster.cli_with_token(&ada, &format!("ssh-key add {both}")).await;
    assert!(added.lines().count() == 3 && added.contains(ADA_FINGERPRINT), "{added}");
    let key = gateways[1].resolve_ssh_key(resolve(ADA)).await.unwrap().key.unwrap();
    assert_eq!((key.namespace.as_str(), key.comment.as_str()), ("ada", "ada@laptop"));
    assert_eq!(key.grants().collect::<Vec<_>>(), [v1::Grant::Process]);
    for namespace in ["", "ada"] {
        let paged =
            v1::ListSshKeysRequest { namespace: namespace.into(), page_size: 1, ..Default::default() };
        assert_eq!(cluster.client().list_ssh_keys(paged).await.unwrap().keys.len(), 2);
    }
    assert!(key.unverified && added.contains("ada@laptop (unverified)"), "{added}");
    let other = cluster.create_token("other", v1::Role::User, "other").await;
    let taken = cluster.try_cli_with_token(&other, &format!("ssh-key add {both}")).await;
    taken.failed_saying(&["another namespace"]);

    let seeds =
        futures::future::join_all(gateways.iter().map(sandkeeper_client::Client::get_ssh_host_key)).await;
    let seeds: Vec<_> = seeds.into_iter().map(|answer| answer.unwrap().seed).collect();
    assert!(seeds[0].len() == 32 && seeds.iter().all(|seed| *seed == seeds[0]));
    for (name, role) in [("operator", v1::Role::Operator), ("viewer", v1::Role::Viewer)] {
        let client = cluster.client_with_token(&cluster.create_token(name, role, "").await);
        assert_eq!(client.get_ssh_host_key().await.unwrap_err().code(), Some(Code::PermissionDenied));
        assert_eq!(
            client.resolve_ssh_key(resolve(ADA)).await.unwrap_err().code(),
            Some(Code::PermissionDenied)
        );
    }

    let removed = cluster.cli_with_token(&ada, &format!("ssh-key remove {ADA_FINGERPRINT}")).await;
    assert_eq!(removed, format!("removed SSH key {}\n", key.id));
    let history = cluster.cli_with_token(&ada, "history").await;
    assert_eq!(history.matches(&key.id).count(), 2, "{history}");
    cluster.revoke_token("ada").await;
    assert_eq!(
        gateways[2].resolve_ssh_key(resolve(BOB)).await.unwrap_err().reason(),
        Some("SSH_KEY_NOT_FOUND")
    );

    let limits = Some(v1::QuotaLimits { sandboxes: Some(3), ..Default::default() });
    let sign_up = v1::SignUpSshKeyRequest { public_key: ADA.into(), limits };
    let (first, second) =
        tokio::join!(gateways[0].sign_up_ssh_key(sign_up.clone()), gateways[1].sign_up_ssh_key(sign_up));
    let own = first.unwrap().key.unwrap();
    assert_eq!(second.unwrap().key.as_ref(), Some(&own));
    assert!(own.signed_up && own.grants.is_empty() && own.namespace == format!("ssh-{}", key.id), "{own:?}");
    let quotas = cluster.client().get_quota(own.namespace, v1::ReadOptions::default()).await.unwrap().quotas;
    assert_eq!(quotas[0].limits, limits);

    let history = cluster.cli("history --access").await;
    for text in ["SSH keys removed: 1", "signed up", "SSH host key stored: encrypted"] {
        assert_eq!(history.matches(text).count(), 1, "{text}: {history}");
    }
    cluster.wait_identical().await;
}
