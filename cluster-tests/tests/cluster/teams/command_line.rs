//! The commands for quotas, namespaces, shared templates, usage and rotation.

use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, by_name, eventually};
use sandkeeper_client::v1::{Phase, ReadOptions, Role};
use serde_json::{Value, json};

use crate::gateway::harness::Gateways;

async fn start(slots: u64) -> Cluster {
    let (agent_flags, volumes) = (vec!["--runtime=simulated".to_owned()], Some(VolumeOptions::default()));
    let options = ClusterOptions { nodes: 1, agents: 1, ..Default::default() };
    Cluster::start_with(ClusterOptions { slots, agent_flags, volumes, ..options }).await
}

pub async fn json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&cluster.cli(&format!("-o json {line}")).await).unwrap()
}

/// Asserts that the output has all parts, with any spacing between their words.
#[track_caller]
pub fn assert_shows(output: &str, parts: &[&str]) {
    let words = output.split_whitespace().collect::<Vec<_>>().join(" ");
    for part in parts {
        assert!(words.contains(part), "{part:?} is missing in\n{output}");
    }
}

pub(super) async fn wait_warm(cluster: &Cluster, template: &str) {
    eventually("the pool is full", || async {
        let shown = cluster.cli(&format!("template get {template}")).await;
        if shown.contains("WARM") { Ok(()) } else { Err(shown) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lifetime_warns_about_homes_or_stops_their_sandboxes() {
    let cluster = start(4).await;
    let warnings = async |line: &str| {
        let ended = cluster.try_cli(line).await;
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        ended.stderr
    };
    let create = |name: &str| format!("create {name} --mode strong --home-size 16MiB -- sleep 600");
    assert_shows(&warnings("quota set --default --max-ttl 1h").await, &["deletes", "--on-expiry stop"]);
    assert_shows(&warnings(&create("old")).await, &["its home will be deleted at"]);
    assert_eq!(warnings("quota set --default --max-ttl 2s --on-expiry stop").await, "");
    assert_shows(&cluster.cli("quota get").await, &["2s (stop)"]);
    assert!(!warnings(&create("new")).await.contains("warning"));
    for name in ["old", "new"] {
        let id = cluster
            .client()
            .get(by_name(name), ReadOptions::default())
            .await
            .unwrap()
            .sandbox
            .unwrap()
            .sandbox_id;
        let stopped = cluster.wait_phase(&id, Phase::Stopped).await;
        assert_eq!((stopped.expire_time, stopped.lifetime_end, stopped.volumes.len()), (0, 0, 1));
        assert_shows(&stopped.reason, &["maximum lifetime"]);
        cluster.cli(&format!("start {name}")).await;
        assert_eq!(cluster.wait_phase(&id, Phase::Stopped).await.generation, 2);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn quotas_are_set_inherited_listed_and_deleted() {
    let cluster = start(1).await;
    let cli = async |line: &str| cluster.cli(line).await;
    let user = cluster.create_token("ada", Role::User, "team").await;
    cli("quota set --default --sandboxes 5 --default-memory 64MiB --max-memory 1GiB --max-ttl 2h").await;
    assert_shows(&cli("quota get --default").await, &["(default quota) 5 unlimited"]);
    cluster.try_cli_with_token(&user, "quota get --default").await.failed_saying(&["quota get"]);
    for name in ["first", "second", "third"] {
        cluster.cli_with_token(&user, &format!("create {name} --wait-for-capacity -- sleep 600")).await;
    }
    assert_shows(&cli("get first -n team").await, &["memory 64MiB", "lifetime ends 2"]);
    assert_eq!(json(&cluster, "explain third -n team").await["queue_position"], "2");
    let inherited = "team 3/5 0/unlimited 192MiB/unlimited 0B/unlimited yes";
    let rules = ["default unlimited 64MiB unlimited 2h -", "maximum unlimited 1GiB unlimited 2h -"];
    assert_shows(&cluster.cli_with_token(&user, "quota get").await, &[inherited, rules[0], rules[1]]);

    let flags = "--default-cpu 0.5 --max-cpu 2 --default-disk 1GiB --max-disk 3GiB --default-ttl 1h --runtime-class runsc";
    let own = cluster.try_cli(&format!("quota set -n team {flags} --on-expiry terminate")).await;
    assert_eq!(own.stderr, "");
    assert_shows(
        &own.stdout,
        &["3/5", "unlimited no", "default 0.5 64MiB 1GiB 1h runsc", "maximum 2 1GiB 3GiB 2h"],
    );
    let fewer = cli("quota set -n team --default-cpu none --max-ttl unlimited --runtime-class none").await;
    assert_shows(&fewer, &["default 2 64MiB 1GiB 1h -", "maximum 2 1GiB 3GiB unlimited -"]);
    assert_shows(&cli("quota delete -n team").await, &[inherited]);

    let misspelt = cluster.try_cli("quota set -n taem --sandboxes 1").await;
    assert_shows(&misspelt.stderr, &["warning:", "quota delete -n taem"]);
    assert_shows(&cli("namespace list").await, &["taem 0/1", &format!("{inherited} 2")]);
    assert!(!cluster.cli_with_token(&user, "namespace list").await.contains("taem"));

    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0).with_token(&user);
    let team = &http.get("/v1/namespaces").await.json(200)["namespaces"][0];
    assert_eq!(json!([team["name"], team["waiting"], team["quota"]["max"]["ttl"]]), json!(["team", 2, 7200]));
    assert_eq!(team["quota"]["sandboxes"], json!({"used": 3, "limit": 5}));
    assert_eq!(http.get("/v1/sandboxes/third/explain").await.json(200)["queue_position"], 2);

    assert_eq!(cluster.try_cli("quota delete --default -n team").await.code, Some(2));
    cli("quota delete --default").await;
    assert_eq!(cli("quota get --default").await, "No default quota.\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_sees_and_claims_a_template_only_while_it_is_shared() {
    let cluster = start(4).await;
    let token = cluster.create_token("ada", Role::User, "team").await;
    let user = async |line: &str| cluster.cli_with_token(&token, line).await;
    cluster.cli("template create shell -n platform --warm-min 1 -- sleep 600").await;
    cluster.cli("template share shell -n platform").await;
    wait_warm(&cluster, "platform/shell").await;
    cluster.cli("template create private -n platform -- sleep 600").await;
    for line in ["template list", "template list -A", "template list --shared", "template list -A --shared"] {
        let listed = user(&format!("{line} -o json")).await;
        assert!(!listed.contains("private"), "{listed}");
        let listed: Value = serde_json::from_str(&listed).unwrap();
        assert_eq!(listed["shared_templates"][0]["name"], "shell", "{line}");
        assert_eq!(
            listed["templates"].as_array().unwrap().len(),
            usize::from(line.ends_with("--shared")),
            "{line}"
        );
        assert_shows(&user(line).await.replace('/', " "), &["SHARED platform shell WARM", "yes"]);
    }
    assert!(!cluster.cli("template list").await.contains("private"));
    assert_eq!(json(&cluster, "template list -A").await["shared_templates"], json!([]));
    assert_shows(&user("template get platform/shell").await, &["shared with all namespaces"]);
    user("create mine --template platform/shell").await;
    assert_shows(&user("get mine").await, &["namespace team", "template platform/shell (claimed warm)"]);
    assert_shows(&user("history mine").await, &["template platform/shell"]);

    cluster.cli("template unshare platform/shell").await;
    assert_eq!(user("template list --shared").await, "No templates.\n");
    for line in ["template get", "template share", "create other --template"] {
        let refused = cluster.try_cli_with_token(&token, &format!("{line} platform/shell")).await;
        refused.failed_saying(&["PERMISSION_DENIED"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_is_the_same_as_json_as_csv_and_over_rest() {
    let cluster = start(4).await;
    for namespace in ["007", "mar-1", "team"] {
        cluster.cli(&format!("create a -n {namespace} --cpu 2 --memory 512MiB -- sleep 600")).await;
        cluster.cli(&format!("terminate a -n {namespace} --wait")).await;
    }
    let records = json(&cluster, "usage -A --since 1d").await["records"].take();
    let csv = cluster.cli("usage -A --since 1d -o csv").await;
    let rows: Vec<Vec<_>> = csv.lines().map(|line| line.split(',').collect()).collect();
    assert_eq!(rows.iter().map(|row| row[0]).collect::<Vec<_>>(), ["namespace", "'007", "'mar-1", "team"]);
    let hours = records[2]["sandbox_seconds"].as_f64().unwrap() / 3600.0;
    for (cell, amount) in rows[3][3..].iter().zip([1.0, 2.0, 0.5, 0.0]) {
        assert!(
            hours > 0.0 && (cell.parse::<f64>().unwrap() - amount * hours).abs() < 1e-9,
            "{csv}{records}"
        );
    }

    // The period begins with the cluster, however early the request begins.
    let user = cluster.create_token("ada", Role::User, "team").await;
    let table = cluster.cli_with_token(&user, "usage -A --since 2001-02 --step day").await;
    assert_shows(&table, &["NAMESPACE START", "GIB-HOURS team", &format!("Usage from {} to", rows[1][1])]);
    assert_shows(&cluster.cli("usage --step hour --until 2200-01").await, &["No usage from"]);
    assert_shows(&cluster.cli("usage -A --until 2001-02").await, &["no usage records"]);
    for line in ["usage --since 01/02/2030", "usage --since 1d --until 2d", "list -o csv"] {
        assert_eq!(cluster.try_cli(line).await.code, Some(2), "{line}");
    }

    let gateways = Gateways::start(&cluster, 1).await;
    let http = gateways.http(0).with_token(&user);
    let own = http.get("/v1/usage?namespace=*").await.json(200)["records"].take();
    assert_eq!((own.as_array().unwrap().len(), &own[0]["cpu_seconds"]), (1, &records[2]["cpu_seconds"]));
    http.get("/v1/usage?namespace=007").await.json(403);
    assert_eq!(http.get("/v1/usage?step=week").await.json(400)["field"], "step");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rotation_prints_the_secret_or_replaces_a_token_file() {
    let cluster = start(1).await;
    let works = async |secret: &str| cluster.client_with_token(secret.trim()).who_am_i().await.is_ok();
    let first = cluster.create_token("ci", Role::User, "team").await;
    let second = cluster.cli("token rotate ci --ttl 30d").await;
    assert!(first != second.trim() && works(&first).await && works(&second).await);
    assert_shows(&cluster.cli("token list").await, &["in 29d23h", "ago, overlap ends in 5"]);
    assert_shows(&cluster.cli("history --access").await, &["token rotated"]);

    let [file, link, notes, missing] =
        ["token", "link", "notes", "no/token"].map(|name| cluster.folder().join(name));
    fs::write(&notes, "not a token").unwrap();
    let other = cluster.folder().join("other");
    fs::write(&other, cluster.cli("token create other --role viewer").await).unwrap();
    for wrong in [&other, &notes, &missing, &file.join(""), cluster.folder()] {
        let line = format!("token rotate ci --overlap 0s --write {}", wrong.display());
        cluster.try_cli(&line).await.failed_saying(&["was not rotated"]);
    }
    assert!(works(&second).await);

    fs::write(&file, &second).unwrap();
    fs::set_permissions(&file, Permissions::from_mode(0o640)).unwrap();
    symlink(&file, &link).unwrap();
    let before = file.metadata().unwrap();
    assert_eq!(cluster.cli(&format!("token rotate ci --overlap 0s --write {}", link.display())).await, "");
    let after = file.metadata().unwrap();
    assert!(link.is_symlink() && after.mode() == before.mode() && after.ino() != before.ino());
    assert!(works(&fs::read_to_string(&file).unwrap()).await && !works(&second).await);
}
