//! Certificates and the CA are replaced under load, without a restart.

use std::cell::Cell;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use cluster_tests::{Api, CLUSTER_NAME, Cluster, Dialer, LONG, by_id, eventually, scrape, shell};
use sandkeeper_client::{Client, v1};
use sandkeeper_pki::{Authority, CertificateInfo, Issued, files};
use sandkeeper_transport::tls::TlsFailure;

use super::tls::{issue, secured};

/// Runs one sandbox from its creation to its removal.
async fn cycle(client: &Client, name: &str) {
    let create = v1::CreateSandboxRequest { wait_for_capacity: true, ..shell(name, "sleep 600") };
    let id = by_id(&client.create(create).await.unwrap().sandbox.unwrap().sandbox_id);
    client.wait(id.clone(), [v1::Phase::Running]).await.unwrap();
    client
        .terminate(v1::TerminateSandboxRequest { r#ref: Some(id.clone()), ..Default::default() })
        .await
        .unwrap();
    client.wait(id, [v1::Phase::Gone]).await.unwrap();
}

/// Runs `work` while one client of each node runs sandboxes. Each also runs one after `work` has ended.
async fn under_load(nodes: &[Api], work: impl Future<Output = ()>) {
    let done = Cell::new(false);
    let callers = nodes.iter().enumerate().map(async |(index, node)| {
        let (client, name) = (Api::client(std::slice::from_ref(node), LONG), format!("load-{index}"));
        while !done.get() {
            cycle(&client, &name).await;
        }
        cycle(&client, &name).await;
    });
    tokio::join!(futures::future::join_all(callers), async {
        work.await;
        done.set(true);
    });
}

/// Makes new connections to `address` until one gets a certificate that is `wanted`.
async fn wait_serves(address: &str, dialer: &Dialer, wanted: impl Fn(&CertificateInfo) -> bool) {
    eventually("the node serves the new certificate", || async {
        let served = dialer.probe(address, LONG).await.unwrap().certificate.unwrap();
        wanted(&served).then_some(()).ok_or_else(|| format!("{served:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_certificate_rotations_fail_no_request() {
    let cluster = secured(3, 1).await;
    let (apis, dialer) = ([0, 1, 2].map(|node| cluster.api(node)), cluster.dialer());
    let rotate = async |node: usize, times: usize| {
        let (dir, address) = (cluster.tls_dir_of_node(node), &apis[node].address);
        for _ in 0..times {
            let Issued { certificate, key } = issue(cluster.authority(), &format!("node/n{node}"));
            // These writes are not atomic. Until both are complete, the node keeps its previous certificate.
            std::fs::write(dir.join(files::KEY), key).unwrap();
            dialer.probe(address, LONG).await.unwrap();
            std::fs::write(dir.join(files::CERTIFICATE), &certificate).unwrap();
            let new = CertificateInfo::from_pem(&certificate).unwrap();
            wait_serves(address, &dialer, |served| *served == new).await;
        }
    };
    let rotations = Box::pin(async {
        tokio::join!(rotate(0, 34), rotate(1, 33), rotate(2, 33));
    });
    under_load(&apis, rotations).await;
    cluster.wait_identical().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_ca_rotation_fails_no_request() {
    let cluster = secured(3, 1).await;
    let root = Authority::generate(CLUSTER_NAME).unwrap();
    let issuer = root.intermediate().unwrap();
    let both = [cluster.authority().certificate_pem(), root.certificate_pem()].concat();
    let token = cluster.create_token("load", v1::Role::User, "default").await;
    let dialer = Dialer::client(Some(&both), None).unwrap();
    let apis = [0, 1, 2].map(|node| Api { dialer: dialer.clone(), ..cluster.api_with_token(node, &token) });
    let nodes: Vec<PathBuf> = (0..3).map(|node| cluster.tls_dir_of_node(node)).collect();
    let agent = cluster.tls_dir_of_agent(0);
    let trust =
        |ca: &str| nodes.iter().chain([&agent]).for_each(|dir| files::write(dir, files::CA, ca).unwrap());
    let admin = |authority| {
        let Issued { certificate, key } = issue(authority, "admin/a");
        Dialer::client(Some(&both), Some((&certificate, &key))).unwrap()
    };

    under_load(&apis, async {
        trust(&both);
        wait_accepts(&cluster, &admin(&issuer), true).await;

        for (dir, api) in nodes.iter().zip(&apis) {
            issuer.save(dir).unwrap();
            wait_serves(&api.address, &dialer, |served| served.issuer == issuer.info().subject).await;
        }
        let renewed = issuer.renew(&files::read(&agent, files::CERTIFICATE).unwrap()).unwrap();
        files::write(&agent, files::CERTIFICATE, &renewed).unwrap();

        trust(root.certificate_pem());
        wait_accepts(&cluster, &admin(cluster.authority()), false).await;
    })
    .await;
    cluster.assert_nobody_diverged();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_old_ca_is_retired_only_when_all_nodes_and_agents_have_the_new_one() {
    let mut cluster = secured(3, 1).await;
    let pki = cluster.folder().join("rotated");
    let (old, agent) = (pki.join("ca/1"), cluster.tls_dir_of_agent(0));
    files::write(&old, "root.crt", cluster.authority().certificate_pem()).unwrap();
    cluster.authority().intermediate().unwrap().save(&old).unwrap();
    files::write(&pki.join("ca"), "current", "1").unwrap();
    let [trust, switch, retire] =
        ["trust", "issue", "retire"].map(|step| format!("tls rotate {step} {}", pki.display()));
    cluster.cli(&trust).await;
    wait_prints(&cluster, &switch, 0, "do not copy the new issuer yet").await;
    cluster.try_cli(&retire).await.failed_saying(&["the control nodes", "not signed by the new CA"]);

    let both = files::read(&pki, files::CA).unwrap();
    let nodes = [0, 1, 2].map(|node| cluster.tls_dir_of_node(node));
    // An agent does not change a read-only directory by itself.
    let set_mode = |mode| std::fs::set_permissions(&agent, Permissions::from_mode(mode)).unwrap();
    set_mode(0o500);
    for dir in &nodes {
        files::write(dir, files::CA, &both).unwrap();
    }
    wait_prints(&cluster, &switch, 0, ": it does not trust the new CA").await;
    std::fs::write(agent.join(files::CA), &both).unwrap();
    let issuer = Authority::load(&pki.join("ca/2")).unwrap().unwrap();
    nodes[..2].iter().for_each(|dir| issuer.save(dir).unwrap());
    wait_prints(&cluster, &retire, 1, "node n2").await;
    issuer.save(&nodes[2]).unwrap();
    wait_prints(&cluster, &retire, 1, "its certificate is not from the new CA").await;
    cluster.kill_agent(0);
    wait_prints(&cluster, &retire, 1, "it is not connected").await;
    assert!(old.exists() && files::read(&pki, files::CA).unwrap() == both);

    set_mode(0o700);
    cluster.start_agent(0);
    wait_prints(&cluster, &retire, 0, "").await;
    assert!(!old.exists() && files::read(&pki.join("ca"), "previous.crt").unwrap() == both);
}

/// Repeats a command until it exits with `code`, and has `text` on its standard error.
async fn wait_prints(cluster: &Cluster, line: &str, code: i32, text: &str) {
    eventually(text, || async {
        let ended = cluster.try_cli(line).await;
        if ended.code == Some(code) && ended.stderr.contains(text) {
            Ok(())
        } else {
            Err(format!("{ended:?}"))
        }
    })
    .await;
}

/// Waits until every node accepts the dialer's certificate, or until every node rejects it.
async fn wait_accepts(cluster: &Cluster, dialer: &Dialer, wanted: bool) {
    for node in &cluster.nodes {
        eventually("the node has loaded the new CA bundle", || async {
            match dialer.probe(&node.api, LONG).await {
                Ok(_) if wanted => Ok(()),
                Err(error) if !wanted && TlsFailure::find(&*error).is_some() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_survives_a_broken_file_and_renews_its_own_certificate() {
    let cluster = secured(1, 0).await;
    let (dir, node, dialer) = (cluster.tls_dir_of_node(0), &cluster.nodes[0], cluster.dialer());
    files::write(&dir, files::CERTIFICATE, "-----BEGIN CERTIFICATE-----\n").unwrap();
    eventually("the failed reload is counted", || async {
        let failures = scrape(&node.http).await?["sandkeeper_tls_reload_failures_total"];
        (failures >= 1.0).then_some(()).ok_or("no failure".to_owned())
    })
    .await;
    let current = dialer.probe(&node.api, LONG).await.unwrap().certificate.unwrap();

    // Two thirds of this lifetime pass in 4 seconds.
    let lifetime = std::time::Duration::from_secs(6);
    let profile = sandkeeper_pki::Profile::renewal_of(&current).unwrap().with_lifetime(lifetime);
    let Issued { certificate, key } = cluster.authority().issue(&profile).unwrap();
    files::write_credentials(&dir, cluster.authority().certificate_pem(), &certificate, &key).unwrap();
    let short = CertificateInfo::from_pem(&certificate).unwrap();
    let renewed = eventually("the node has renewed its certificate", || async {
        let served =
            dialer.probe(&node.api, LONG).await.map_err(|error| error.to_string())?.certificate.unwrap();
        (served != current && *served != short).then_some(served).ok_or("not yet".to_owned())
    })
    .await;
    assert!(renewed.not_after > short.not_after);
    assert_eq!((renewed.enrolled, renewed.lifetime()), (current.enrolled, lifetime));
}
