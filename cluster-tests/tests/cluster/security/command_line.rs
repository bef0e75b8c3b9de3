//! The command line against a secured cluster.

use std::process::Stdio;

use cluster_tests::{Cluster, ClusterOptions, Ended, LONG, Security, VolumeOptions, run_command, scrape};
use sandkeeper_client::v1;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::timeout;

fn secured() -> ClusterOptions {
    ClusterOptions { nodes: 1, agents: 1, security: Security::Secured, ..ClusterOptions::default() }
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in:\n{text}");
    }
}

/// Runs a command with the CA file and these variables.
async fn with_env(cluster: &Cluster, variables: &[(&str, &str)], line: &str) -> Ended {
    let mut command = cluster.command(line);
    command.env("SANDKEEPER_CA_FILE", cluster.ca_file()).envs(variables.iter().copied());
    run_command(command).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_manages_tokens_quotas_and_the_cluster() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 3, ..secured() }).await;
    assert_contains(&cluster.cli("whoami").await, &["certificate", "admin", "secured"]);
    let created = cluster.try_cli("token create ops --role admin --ttl 1h").await;
    let admin = created.stdout.strip_suffix('\n').unwrap();
    assert!(admin.starts_with("skt_") && !admin.contains(char::is_whitespace), "{created:#?}");
    assert!(!created.stderr.contains(admin));
    let cli = async |line: &str| cluster.cli_with_token(admin, line).await;
    let json =
        async |line: &str| serde_json::from_str::<Value>(&cli(&format!("{line} -o json")).await).unwrap();

    let user = json("token create ci --role user --grant host-ports").await;
    let me = cluster.cli_with_token(user["token"].as_str().unwrap(), "whoami").await;
    assert_contains(&me, &["ci", "user", "default", "host-ports", "never"]);
    let variables = [("SANDKEEPER_TOKEN", admin), ("SANDKEEPER_NAMESPACE", "team")];
    assert_eq!(with_env(&cluster, &variables, "token create root --role admin").await.code, Some(0));
    assert_eq!(with_env(&cluster, &variables, "token create half --role admin -n team").await.code, Some(2));
    let join = cluster.try_cli("token join --role agent --name workers --uses 2").await;
    assert_contains(&join.stderr, &["sandkeeper agent", &cluster.nodes[2].api, "/var/lib/sandkeeper/agent "]);
    assert!(!join.stderr.contains(join.stdout.trim()));
    assert_eq!(cli("token revoke ci").await, "revoked token ci\n");
    cluster.try_cli("token revoke ci").await.failed_saying(&["token list"]);
    let tokens = cli("token list").await;
    let names: Vec<_> = tokens.lines().filter_map(|row| row.split(' ').next()).collect();
    assert_eq!(names, ["NAME", "ops", "root", "workers"]);

    cli("quota set -n team --sandboxes 5 --cpu 2 --memory 1GiB --storage 2GiB").await;
    cli("quota set -n team --cpu unlimited").await;
    assert_contains(&cli("quota get -A").await, &["team", "0/5", "0/unlimited", "/1GiB", "/2GiB"]);
    assert_eq!(json("quota get").await["quotas"][0]["namespace"], "default");

    // These call nodes at the addresses that the members advertise.
    let one = [("SANDKEEPER_TOKEN", admin)];
    let mut status = cluster_tests::command_of(cluster.binary());
    status
        .args(["cluster", "status", "--servers", &cluster.nodes[0].api, "--ca-file"])
        .arg(cluster.ca_file());
    status.envs(one);
    let status = run_command(status).await.stdout;
    assert!(status.matches(" secured").count() == 3 && !status.contains("warning"), "{status}");
    assert_eq!(json("cluster status").await["secured"], true);
    let backup = format!("cluster backup {}", cluster.folder().join("backup.sk").display());
    for line in [
        "capacity --every-node",
        "cluster verify",
        "cluster members",
        "cluster snapshot",
        "agents list",
        &backup,
    ] {
        cli(line).await;
    }

    let history = cli("history --access").await;
    assert_contains(&history, &["cluster secured", "token created: token ci", "token revoked", "quota set"]);
    let mut watch = cluster.command("watch --from 1 --type token-revoked,quota-set");
    watch.env("SANDKEEPER_CA_FILE", cluster.ca_file()).envs(one).stdout(Stdio::piped());
    let mut watch = tokio::process::Command::from(watch).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(watch.stdout.take().unwrap()).lines();
    for parts in [
        ["EVENT", "ACTOR", "REASON"],
        ["token revoked", "token ops", "ci"],
        ["quota set", "token ops", "team"],
    ] {
        assert_contains(&timeout(LONG, lines.next_line()).await.unwrap().unwrap().unwrap(), &parts);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_credentials_fail_with_advice() {
    let cluster = Cluster::start_with(ClusterOptions { agents: 0, ..secured() }).await;
    let token = cluster.create_token("alice", v1::Role::User, "team").await;
    // A retried failure would outlast the harness's time limit.
    for line in ["list --deadline 1h", "watch --deadline 1h", "logs web --deadline 1h", "cluster status"] {
        run_command(cluster.command(line)).await.failed_saying(&["requires TLS", "SANDKEEPER_CA_FILE"]);
        let empty = [("SANDKEEPER_TOKEN", ""), ("SANDKEEPER_TOKEN_FILE", ""), ("SANDKEEPER_TLS", "")];
        with_env(&cluster, &empty, line).await.failed_saying(&["UNAUTHENTICATED", "SANDKEEPER_TOKEN"]);
    }
    let foreign = cluster.folder().join("foreign.crt");
    std::fs::write(&foreign, sandkeeper_pki::Authority::generate("other").unwrap().certificate_pem())
        .unwrap();
    let line = format!("list --deadline 1h --ca-file {}", foreign.display());
    cluster.try_cli_with_token(&token, &line).await.failed_saying(&["trusted CA", "SANDKEEPER_CA_FILE"]);
    for line in ["list -n other", "agents list", "capacity --every-node", "cluster verify", "token list"] {
        cluster.try_cli_with_token(&token, line).await.failed_saying(&["PERMISSION_DENIED", "whoami"]);
    }

    // A flag takes precedence over a variable.
    let file = cluster.folder().join("alice.token");
    std::fs::write(&file, format!("{token}\n")).unwrap();
    let line = format!("whoami --token-file {}", file.display());
    assert_contains(&cluster.cli_with_token("skt_stale", &line).await, &["alice"]);
    cluster.revoke_token("alice").await;
    let revoked = cluster.try_cli_with_token(&token, "exec web -- true").await;
    assert!(revoked.code == Some(125) && !revoked.stderr.contains(&token), "{revoked:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_works_in_its_own_namespace_without_naming_it() {
    let cluster =
        Cluster::start_with(ClusterOptions { volumes: Some(VolumeOptions::default()), ..secured() }).await;
    let token = cluster.create_token("alice", v1::Role::User, "team").await;
    cluster.cli("create foreign -- sleep 600").await;
    cluster.cli("quota set -n team --sandboxes 8").await;
    let cli = async |line: &str| cluster.cli_with_token(&token, line).await;
    let file = |name: &str, text: &str| {
        std::fs::write(cluster.folder().join(name), text).unwrap();
        cluster.folder().join(name).display().to_string()
    };

    cli("create web --mode strong -- echo hello; sleep 600").await;
    assert_eq!(cli("run -- echo job").await, "job\n");
    cli(&format!("cp {} web:note", file("note", "copied"))).await;
    assert_eq!(cli("exec web -- cat note").await, "copied");
    assert_contains(&cli("logs web").await, &["hello"]);
    assert_contains(&cli("get web").await, &["team"]);
    assert_contains(&cli("history").await, &["web", "token alice"]);
    assert_eq!(cli("history --access").await, "No events.\n");
    for line in ["explain web", "update web --label a=b", "reset web", "wait web"] {
        cli(line).await;
    }
    cli(&format!("create --batch {}", file("batch", r#"[{"name": "batched", "command": ["true"]}]"#))).await;
    cli(&format!("create --stream {}", file("stream", r#"{"name": "streamed", "command": ["true"]}"#))).await;
    for line in ["list", "list -A"] {
        let listed = cli(line).await;
        assert_contains(&listed, &["web", "batched", "streamed"]);
        assert!(!listed.contains("foreign"), "{listed}");
    }
    cli("volume create data --size 16MiB").await;
    assert_contains(&cli("volume list").await, &["data"]);
    assert_contains(&cli("history --volume data").await, &["token alice"]);
    assert_contains(&cli("quota get").await, &["team", "/8", "16MiB/unlimited"]);
    let status = cli("cluster status").await;
    assert!(status.contains("secured") && !status.contains("warning"), "{status}");
    cli("stop batched --wait").await;
    cli("terminate web streamed --wait").await;
    cli("bench --work cycle,get,watch --concurrency 1 --rate 5 --duration 200ms --rounds 1").await;

    let metrics = scrape(&cluster.nodes[0].http).await.unwrap();
    let denied =
        |(name, count): (&String, &f64)| name.starts_with("sandkeeper_access_denied") && *count > 0.0;
    assert!(!metrics.iter().any(denied), "a command made a call that users may not make");
    cluster.cli("quota set -n team --sandboxes 0").await;
    let over = cluster.try_cli_with_token(&token, "create more -- true").await;
    over.failed_saying(&["QUOTA_EXCEEDED", "quota get"]);
}
