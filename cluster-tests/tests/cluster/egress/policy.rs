//! Nothing widens the policy of a namespace.

use sandkeeper_client::v1;
use test_networks::alone;

use super::rig::{CURL, FORBIDDEN, NO_NAME, REACHED, REACHED_OTHER, Rig, TLS_DENIED, create, curl};
use super::updates::{assert_stopped_by, now, start_download};
use super::world::{OTHER, SERVER};
use crate::builds::harness::{DEBIAN, context};

const WIDE: &str =
    "--egress-allow 0.0.0.0/0 --egress-allow forbidden.test --egress-allow forbidden.wild.test";

#[test]
#[ignore = "needs root, loop devices, crun, busybox, nft, iproute2, openssl and Node.js"]
fn a_policy_binds_every_sandbox_of_its_namespace() {
    alone(async || {
        let rig = Rig::start(&["curl"]).await;
        rig.template("pool", "").await;
        create(&rig, "running", "--home-size 16MiB").await;
        start_download(&rig, "running", "pypi").await;
        let set = "egress policy set --egress-allow api.test --egress-allow *.wild.test --egress-deny forbidden.wild.test";
        rig.cli(set).await;
        assert_stopped_by(&rig, "running", "pypi", now()).await;
        assert_bound(&rig, "running").await;
        assert!(rig.cli("egress policy get").await.contains("*.wild.test"));

        rig.cli(&format!("update running {WIDE}")).await;
        assert_bound(&rig, "running").await;
        rig.cli("update running --unset-egress all").await;
        assert_bound(&rig, "running").await;
        rig.cli("fork running fork --wait").await;
        assert_bound(&rig, "fork").await;
        create(&rig, "created", WIDE).await;
        assert_bound(&rig, "created").await;
        rig.claim("claimed", "pool", WIDE).await;
        assert_bound(&rig, "claimed").await;
        rig.cli("template delete pool").await;
        jobs_and_builds_are_bound(&rig).await;
        let on_host = format!("create on-host --mode strong --image {DEBIAN} --network host -- true");
        for line in [&on_host, "create without-image -- true"] {
            rig.try_cli(line).await.failed_saying(&["policy"]);
        }

        rig.cli("update created --egress-allow x.wild.test").await;
        curl(&rig, "created", &[("https://x.wild.test", REACHED), ("https://api.test", NO_NAME)]).await;
        let user = rig.create_token("user", v1::Role::User, "default").await;
        for line in ["egress policy delete", &format!("egress policy set {WIDE}")] {
            assert_eq!(rig.try_cli_with_token(&user, line).await.code, Some(1));
        }
        assert_bound(&rig, "running").await;
        rig.world.assert_nothing_forbidden_arrived();

        let elsewhere = format!("run -n other --image {DEBIAN} -- {CURL} https://forbidden.test");
        assert!(rig.cli(&elsewhere).await.contains(REACHED_OTHER));
        rig.cli(&format!("create on-host -n other --image {DEBIAN} --network host -- exec sleep 600")).await;
        rig.try_cli(&format!("{set} -n other")).await.failed_saying(&["cannot be enforced"]);
        rig.cli("egress policy delete").await;
        curl(&rig, "running", &[("https://forbidden.test", REACHED_OTHER)]).await;
    });
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn the_default_policy_binds_new_namespaces() {
    alone(async || {
        let rig = Rig::start(&["curl"]).await;
        create(&rig, "old", "").await;
        let set = rig.cli("egress policy set --default --egress-allow api.test").await;
        assert!(set.contains("default (exempt)"), "{set}");
        create(&rig, "new", "-n team").await;
        let new = "new -n team";
        curl(&rig, new, &[("https://api.test", REACHED), ("https://pypi.test", NO_NAME)]).await;
        curl(&rig, "old", &[("https://pypi.test", REACHED)]).await;

        let user = rig.create_token("user", v1::Role::User, "team").await;
        let shown = rig.cli_with_token(&user, "egress policy list").await;
        assert!(shown.contains("team (inherited)") && !shown.contains("default"), "{shown}");
        for line in ["exempt", "delete --default", "get --default"] {
            assert_eq!(rig.try_cli_with_token(&user, &format!("egress policy {line}")).await.code, Some(1));
        }
        for (change, name, expected) in [
            ("set --default --egress-allow pypi.test", new, NO_NAME),
            ("delete", "old", NO_NAME),
            ("exempt -n team", new, REACHED),
            ("delete --default", "old", REACHED),
        ] {
            rig.cli(&format!("egress policy {change}")).await;
            curl(&rig, name, &[("https://api.test", expected)]).await;
        }
    });
}

async fn assert_bound(rig: &Rig, name: &str) {
    let cases = [
        ("https://api.test", REACHED),
        ("https://forbidden.test", NO_NAME),
        ("https://forbidden.wild.test", NO_NAME),
        (&format!("--resolve forbidden.test:443:{OTHER} https://forbidden.test"), TLS_DENIED),
        (&format!("http://{OTHER}"), FORBIDDEN),
        (&format!("http://{SERVER}"), "the namespace's policy"),
    ];
    curl(rig, name, &cases).await;
}

async fn jobs_and_builds_are_bound(rig: &Rig) {
    let script = format!("curl -sS https://api.test https://forbidden.test http://{OTHER} 2>&1; true");
    let assert_output = |output: &str| {
        assert!(
            [REACHED, NO_NAME, "the namespace's policy"].iter().all(|text| output.contains(text)),
            "{output}"
        );
    };
    assert_output(&rig.cli(&format!("run --image {DEBIAN} {WIDE} -- {script}")).await);

    let dir = context(rig, &format!("FROM {DEBIAN}\nRUN {script}"), &[]);
    assert_output(&rig.try_cli(&format!("image build -t app {WIDE} {}", dir.display())).await.stderr);
    rig.try_cli(&format!("image build -t app --no-cache --network host {}", dir.display()))
        .await
        .failed_saying(&["policy"]);

    let sandbox = v1::CreateSandboxRequest {
        image: DEBIAN.to_owned(),
        network: v1::NetworkMode::Bridge.into(),
        egress: Some(v1::Egress { allow: vec!["0.0.0.0/0".to_owned()] }),
        ..Default::default()
    };
    let task = v1::JobTask { command: vec!["sh".to_owned(), "-c".to_owned(), script], ..Default::default() };
    let job = v1::SubmitJobRequest { sandbox: Some(sandbox), task: Some(task), ..Default::default() };
    let job_id = Box::pin(rig.client().submit_job(job)).await.unwrap().job.unwrap().job_id;
    let finished = rig.client().get_job(v1::GetJobRequest { job_id, wait: true, read: None }).await.unwrap();
    assert_output(&String::from_utf8_lossy(&finished.job.unwrap().result.unwrap().stdout));
}
