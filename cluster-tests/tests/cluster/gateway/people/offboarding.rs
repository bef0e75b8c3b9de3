//! One command ends a person's access, and loses nothing.

use std::fs;
use std::time::Instant;

use cluster_tests::{Process, eventually};
use sandkeeper_client::v1;
use serde_json::json;

use super::issuer::{Issuer, exchange};
use super::options;
use crate::gateway::harness::{Containers, IMAGE};
use crate::gateway::ssh::harness::Person;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, loop devices, crun, bash-static and OpenSSH"]
async fn offboarding_ends_every_connection_and_keeps_the_files() {
    let mut containers = Containers::start_with(options(3), 1).await;
    containers.gateways.serve_ssh("--ssh-template=base").await;
    let Containers { cluster, gateways, .. } = &containers;
    let issuer = Issuer::add(cluster, "").await;
    let as_admin = issuer.login(cluster, "ann", "ops").await;
    let ann = issuer.login(cluster, "ann", "eng").await;
    let bob = issuer.login(cluster, "bob", "eng").await;
    let child = cluster.cli_with_token(&as_admin, "token create child --role admin").await;
    let grandchild =
        cluster.cli_with_token(child.trim(), "token create grandchild --role user -n default").await;
    for (token, name) in [(&ann, "anns"), (&bob, "bobs")] {
        cluster
            .cli_with_token(token, &format!("create {name} --image {IMAGE} --mode strong -- exec sleep 600"))
            .await;
    }
    cluster.cli_with_token(&ann, "exec anns -- echo draft >report").await;

    // These connections lead into a colleague's sandbox, so they do not end with her own.
    let mut open = Vec::new();
    for (number, token) in [&ann, &grandchild].into_iter().enumerate() {
        let mut command = cluster.command("exec bobs -- echo open; sleep 600");
        command.env("SANDKEEPER_CA_FILE", cluster.ca_file()).env("SANDKEEPER_TOKEN", token.trim());
        let log = cluster.folder().join(format!("exec-{number}.log"));
        open.push(Process::start(command, &log));
        eventually("the command runs", || async {
            let text = fs::read_to_string(&log).unwrap();
            if text.contains("open") { Ok(()) } else { Err(text) }
        })
        .await;
    }
    let http = gateways.http(0).with_token(&ann);
    let mut events = http.request("GET", "/v1/events").send().await.unwrap();
    let key = Person::new(cluster, gateways, "laptop").await;
    cluster.cli_with_token(&as_admin, &format!("ssh-key add {}", key.public_key().display())).await;
    let session = key.spawn("", "echo open; sleep 600");
    session.prints("open").await;
    open.push(session.process);

    let job = json!({"command": ["sleep", "600"], "image": IMAGE, "pool": "nowhere"});
    let job = http.post("/sandbox/reserve", &job).await.json(200)["id"].take();

    let plan = cluster.cli("owner offboard ann@example.com --dry-run").await;
    for listed in ["child (admin", "grandchild (user", "laptop", "default/anns"] {
        assert!(plan.contains(listed) && !plan.contains("bobs"), "{listed}: {plan}");
    }
    assert!(open.iter_mut().all(|process| !process.has_ended()));
    let began = Instant::now();
    let all_ended = async {
        eventually("the commands have ended", || {
            std::future::ready(
                open.iter_mut().all(Process::has_ended).then_some(()).ok_or("one runs".to_owned()),
            )
        })
        .await;
        while events.chunk().await.is_ok_and(|chunk| chunk.is_some()) {}
        println!("all connections ended {:?} after the command began", began.elapsed());
    };
    tokio::join!(cluster.cli("owner offboard ann@example.com"), all_ended);

    for token in [&as_admin, &ann, &child, &grandchild] {
        assert_eq!(
            cluster.client_with_token(token.trim()).who_am_i().await.unwrap_err().reason(),
            Some("UNAUTHENTICATED")
        );
    }
    key.fails("", "true", 255, "Permission denied").await;
    let refusal = exchange(cluster, issuer.jwt("ann", &json!({}))).await.unwrap_err();
    assert!(refusal.to_string().contains("offboarded"), "{refusal}");
    let job = format!("/sandbox/jobs/{}?wait=true", job.as_str().unwrap());
    assert_eq!(gateways.http(0).get(&job).await.json(200)["status"], "failed");
    let owned = v1::ListSandboxesRequest { owner: "corp:id-ann".into(), ..Default::default() };
    let owned = cluster.client().list_all(owned).await.unwrap().sandboxes;
    assert_eq!(owned.len(), 2);
    for sandbox in owned {
        cluster.wait_phase(&sandbox.sandbox_id, v1::Phase::Stopped).await;
    }

    cluster.cli("owner offboard corp:id-ann").await;
    cluster.cli("owner transfer anns --to bob@example.com").await;
    cluster.cli_with_token(&bob, "start anns").await;
    assert_eq!(cluster.cli_with_token(&bob, "exec anns -- cat report").await, "draft\n");
    cluster.cli("owner unblock ann@example.com").await;
    issuer.login(cluster, "ann", "eng").await;
    cluster.terminate_all().await;
}
