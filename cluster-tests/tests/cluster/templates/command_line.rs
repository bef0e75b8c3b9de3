//! The template life cycle as a user sees it, with the `process` runtime.

use std::fs;
use std::process::Stdio;

use cluster_tests::{Cluster, ClusterOptions, LONG, Security, by_name, eventually, scrape};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_client::v1;
use tokio::time::timeout;

use super::{pool, wait_pool, warm_instances};

const SLOTS: u64 = 4;

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

async fn sandbox(cluster: &Cluster, name: &str) -> v1::Sandbox {
    cluster.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap()
}

/// Waits until the only warm instance is ready. Returns it.
async fn wait_warm(cluster: &Cluster) -> v1::Sandbox {
    eventually("one instance is warm", || async {
        match warm_instances(cluster).await.as_slice() {
            [one] if one.phase() == v1::Phase::Running => Ok(one.clone()),
            others => Err(format!("{others:?}")),
        }
    })
    .await
}

async fn wait_only_warm_instances(cluster: &Cluster) {
    eventually("only warm instances are left", || async {
        let left = cluster.cli("list").await;
        if left == "No sandboxes.\n" { Ok(()) } else { Err(left) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_template_from_create_to_delete() {
    // A secured cluster has a key for secrets.
    let options = ClusterOptions {
        nodes: 1,
        agents: 1,
        slots: SLOTS,
        security: Security::Secured,
        ..Default::default()
    };
    let cluster = Cluster::start_with(options).await;
    Box::pin(readiness_gates_warmth(&cluster)).await;
    Box::pin(a_claim_takes_over_the_instance(&cluster)).await;
    Box::pin(other_limits_start_cold(&cluster)).await;
    Box::pin(an_update_replaces_the_instances(&cluster)).await;
    Box::pin(run_uses_an_instance_once(&cluster)).await;
    Box::pin(warm_instances_give_way(&cluster)).await;
    Box::pin(delete_ends_only_the_warm_instances(&cluster)).await;
    Box::pin(a_broken_template_backs_off(&cluster)).await;
}

async fn readiness_gates_warmth(cluster: &Cluster) {
    let [probe, probed, ready] = ["probe", "probed", "ready"].map(|name| cluster.folder().join(name));
    fs::write(&probe, format!("touch {}; test -e {}", probed.display(), ready.display())).unwrap();
    let flags = "-e A=template -e B=template --secret-env S=template --label team=a --ready-period 100ms";
    let probe = format!("--ready-command=sh<{}", probe.display());
    cluster.cli(&format!("template create dev --warm-min 1 {flags} {probe} -- exec sleep 600")).await;
    eventually("the probe has run", || async { fs::metadata(&probed).map_err(|error| error.to_string()) })
        .await;
    let status = pool(cluster, "dev").await;
    assert_eq!((status.ready, status.starting, status.target), (0, 1, 1));
    assert_contains(&cluster.cli("template list").await, &["dev", "FILLING", "0/1"]);
    fs::write(ready, "").unwrap();
    let warm = wait_warm(cluster).await;
    assert_contains(&cluster.cli("template get dev").await, &["WARM", "1 ready", "A=template,B=template"]);
    assert_eq!(cluster.cli("list").await, "No sandboxes.\n");
    assert_contains(&cluster.cli("list --warm").await, &["WARM POOL", &warm.sandbox_id]);
}

async fn a_claim_takes_over_the_instance(cluster: &Cluster) {
    let warm = wait_warm(cluster).await;
    let line = "create mine --template dev -e B=claim --secret-env T=claim --label user=u --ttl 1h";
    assert_contains(&cluster.try_cli(line).await.stderr, &["mine claimed a warm instance of template dev"]);
    let mine = sandbox(cluster, "mine").await;
    assert_eq!((&mine.sandbox_id, mine.generation, mine.warm), (&warm.sandbox_id, 1, false));
    assert_eq!(mine.labels.keys().collect::<Vec<_>>(), ["team", "user"]);
    assert_eq!((warm.expire_time, mine.expire_time > 0), (0, true));
    assert_eq!(cluster.cli("exec mine -- echo $A $B $S $T").await, "template claim template claim\n");
    assert_contains(&cluster.cli("get mine").await, &["dev (claimed warm)"]);
    assert_contains(&cluster.cli("history mine").await, &["claimed from the warm pool of template dev"]);
    assert_ne!(wait_warm(cluster).await.sandbox_id, mine.sandbox_id);
    cluster.cli("terminate mine --wait").await;
}

async fn other_limits_start_cold(cluster: &Cluster) {
    let warm = wait_warm(cluster).await;
    let created = cluster.try_cli("create big --template dev --memory 1GiB -e B=cold").await;
    assert_contains(&created.stderr, &["big started cold from template dev"]);
    assert_eq!(sandbox(cluster, "big").await.resources.unwrap().memory_bytes, Some(1 << 30));
    assert_eq!(cluster.cli("exec big -- echo $A $B $S").await, "template cold template\n");
    assert_eq!(wait_warm(cluster).await.sandbox_id, warm.sandbox_id);
    let metrics = scrape(&cluster.nodes[0].http).await.unwrap();
    for name in [
        "claims_total{result=\"hit\"}",
        "claims_total{result=\"customized\"}",
        "warm_instances{state=\"ready\"}",
    ] {
        assert_eq!(metrics.get(&format!("sandkeeper_{name}")), Some(&1.0), "{name}");
    }
    assert_eq!(metrics.get("sandkeeper_claim_seconds_count{start=\"warm\"}"), Some(&1.0));
    cluster.cli("terminate big --wait").await;
}

async fn an_update_replaces_the_instances(cluster: &Cluster) {
    let old = wait_warm(cluster).await;
    let stale = cluster.try_cli("template update dev -e A=stale --expected-revision 1").await;
    stale.failed_saying(&["revision"]);
    cluster.cli("template update dev -e A=updated").await;
    cluster.wait_phase(&old.sandbox_id, v1::Phase::Gone).await;
    let new = wait_warm(cluster).await;
    assert_eq!((new.envs["A"].as_str(), &new.readiness), ("updated", &old.readiness));
    cluster.cli("template update dev --warm-min 1 --warm-max 1").await;
    assert_eq!(wait_warm(cluster).await.sandbox_id, new.sandbox_id, "a new size replaces nothing");
}

async fn run_uses_an_instance_once(cluster: &Cluster) {
    let warm = wait_warm(cluster).await;
    let ended = cluster.try_cli("run --template dev --working-dir /tmp -- echo $A $B $S $PWD; exit 3").await;
    let printed = (ended.code, ended.stdout.as_str(), ended.stderr.as_str());
    assert_eq!(printed, (Some(3), "updated template template /tmp\n", ""));
    cluster.wait_phase(&warm.sandbox_id, v1::Phase::Gone).await;

    let warm = wait_warm(cluster).await;
    let mut run = tokio::process::Command::from(cluster.command("run job --template dev -- exec sleep 600"));
    let token = cluster.create_token("user", v1::Role::User, "default").await;
    run.env("SANDKEEPER_CA_FILE", cluster.ca_file()).env("SANDKEEPER_TOKEN", token);
    let mut run = run.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    eventually("the job would expire if `run` were killed", || async {
        let found = cluster_tests::get(&cluster.client(), &warm.sandbox_id).await.unwrap().unwrap();
        if found.expire_time > 0 { Ok(()) } else { Err(format!("{found:?}")) }
    })
    .await;
    kill(Pid::from_raw(run.id().unwrap().cast_signed()), Signal::SIGINT).unwrap();
    assert_eq!(timeout(LONG, run.wait()).await.unwrap().unwrap().code(), Some(130));
    wait_only_warm_instances(cluster).await;
}

async fn warm_instances_give_way(cluster: &Cluster) {
    cluster.cli(&format!("template update dev --warm-min {SLOTS}")).await;
    wait_pool(cluster, "dev", "fills the agent", |pool| u64::from(pool.ready) == SLOTS).await;
    cluster.cli("create plain --mode strong --idle-timeout 1h --idle-action stop -- exec sleep 600").await;
    assert_eq!(u64::from(pool(cluster, "dev").await.ready), SLOTS - 1);

    let (file, before) = (cluster.folder().join("plain.yaml"), sandbox(cluster, "plain").await);
    fs::write(&file, cluster.cli("get plain -o yaml").await).unwrap();
    cluster.cli("terminate plain --wait").await;
    cluster.cli(&format!("create --batch {}", file.display())).await;
    assert!(before.idle.is_some() && sandbox(cluster, "plain").await.idle == before.idle);
    cluster.cli("terminate plain --wait").await;
}

async fn delete_ends_only_the_warm_instances(cluster: &Cluster) {
    cluster.cli("create kept --template dev").await;
    assert_eq!(cluster.cli("template delete dev").await, "Deleted template dev.\n");
    eventually("the warm instances are gone", || async {
        let left = warm_instances(cluster).await;
        if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
    })
    .await;
    assert_eq!(cluster.cli("exec kept -- echo $A").await, "updated\n");
    cluster.try_cli("create late --template dev").await.failed_saying(&["dev", "sandkeeper template list"]);
}

async fn a_broken_template_backs_off(cluster: &Cluster) {
    cluster.try_cli("template create broken --volume data:/data -- true").await.failed_saying(&["volumes"]);
    cluster.cli("template create broken --warm-min 1 --ready-command false -- exit 7").await;
    let status = wait_pool(cluster, "broken", "backs off", |pool| pool.failures > 0).await;
    assert_eq!(status.ready, 0);
    assert_contains(&cluster.cli("template get broken").await, &["BACKOFF", "code 7"]);
    assert_contains(&cluster.cli("history").await, &["warm pool backs off"]);
    cluster.cli("template update broken --unset readiness -- exec sleep 600").await;
    wait_pool(cluster, "broken", "recovers", |pool| pool.ready == 1 && pool.problem.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_warm_instance_that_is_no_longer_ready_is_replaced_but_a_claimed_one_is_not() {
    let cluster = &Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..Default::default() }).await;
    let [probe, broken] = ["probe", "broken-"].map(|name| cluster.folder().join(name).display().to_string());
    fs::write(&probe, format!("test ! -e {broken}$SANDKEEPER_SANDBOX_ID")).unwrap();
    let flags = format!("--ready-command=sh<{probe} --ready-period 100ms --ready-timeout 30s");
    cluster.cli(&format!("template create dev --warm-min 1 {flags} -- exec sleep 600")).await;
    let claimed = wait_warm(cluster).await.sandbox_id;
    cluster.cli("create mine --template dev").await;
    let unready = wait_warm(cluster).await.sandbox_id;
    for id in [&claimed, &unready] {
        fs::write(format!("{broken}{id}"), "").unwrap();
    }

    eventually("the instance is replaced", || async {
        if wait_warm(cluster).await.sandbox_id == unready {
            Err("it is still warm".to_owned())
        } else {
            Ok(())
        }
    })
    .await;
    let mine = sandbox(cluster, "mine").await;
    assert_eq!((mine.phase(), mine.sandbox_id), (v1::Phase::Running, claimed));
    cluster.cli("template delete dev").await;
    cluster.terminate_all().await;
}
