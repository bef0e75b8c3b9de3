//! Secret environment variables.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use cluster_tests::{
    Cluster, ClusterOptions, Security, VolumeOptions, by_id, by_name, eventually, run_command, shell,
};
use futures::StreamExt;
use sandkeeper_client::v1::create_sandboxes_request::Message;
use sandkeeper_client::v1::{self, Phase};
use uuid::Uuid;

const KEYS: [&str; 2] =
    ["AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=", "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI="];

fn with_secret(name: &str, value: &str) -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest {
        secret_envs: [("TOKEN".into(), value.into())].into(),
        ..shell(name, "exec sleep 600")
    }
}

/// The files under `path` that contain any 12 consecutive bytes of `value`. LZ4, which compresses the log, keeps the
/// first occurrence of random text as it is.
fn files_with(path: &Path, value: &str) -> Vec<PathBuf> {
    if path.is_dir() && !path.is_symlink() {
        return fs::read_dir(path)
            .unwrap()
            .flat_map(|entry| files_with(&entry.unwrap().path(), value))
            .collect();
    }
    let bytes = if path.is_file() { fs::read(path).unwrap() } else { Vec::new() };
    let text = String::from_utf8_lossy(&bytes);
    let found = (0..=value.len() - 12).any(|at| text.contains(&value[at..at + 12]));
    Vec::from_iter(found.then(|| path.to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_reaches_its_sandbox_and_nothing_else() {
    let environment =
        vec![("SANDKEEPER_LOG_LEVEL".into(), "info,sandkeeper_control=trace,sandkeeper_agent=trace".into())];
    let options =
        ClusterOptions { agents: 1, environment, security: Security::Secured, ..Default::default() };
    let mut cluster = Cluster::start_with(options).await;
    let [flag, exported, filed, updated, plain] = [(); 5].map(|()| Uuid::new_v4().simple().to_string());
    let (file, seen) = (cluster.folder().join("secrets.env"), cluster.folder().join("seen"));
    fs::write(&file, format!("# comment\nFILED={filed}\n")).unwrap();
    let token = cluster.create_token("user", v1::Role::User, "default").await;
    let line = format!(
        "create web -o json --mode strong --env PLAIN={plain} --secret-env FLAG={flag} --secret-env EXPORTED \
         --secret-env-file {}",
        file.display()
    );
    let mut create = cluster.command(&line);
    create
        .env("SANDKEEPER_CA_FILE", cluster.ca_file())
        .env("SANDKEEPER_TOKEN", &token)
        .env("EXPORTED", &exported);
    // The probe has the secrets too, or the sandbox would never be running.
    create.args(["--ready-command", "test -n \"$FILED\"", "--", "sh", "-c"]);
    create.arg(format!("echo $FLAG $EXPORTED $FILED > {}; exec sleep 600", seen.display()));
    let created = run_command(create).await;
    assert_eq!(created.code, Some(0), "{created:?}");
    let sees = async |expected: String| {
        eventually("the workload has its secrets", || async {
            let found = fs::read_to_string(&seen).unwrap_or_default();
            if found.trim() == expected { Ok(()) } else { Err(found) }
        })
        .await;
    };
    sees(format!("{flag} {exported} {filed}")).await;
    assert_eq!(cluster.cli("exec web -- echo $FLAG").await.trim(), flag);

    let mut printed = format!("{created:?}");
    let update =
        cluster.try_cli(&format!("update web --secret-env FLAG={updated} --unset-env EXPORTED --wait")).await;
    assert!(update.code == Some(0) && update.stderr.contains("Restarting web"), "{update:?}");
    printed.extend([update.stdout, update.stderr]);
    sees(format!("{updated} {filed}")).await;
    cluster.kill_agent(0);
    cluster.start_agent(0);
    cluster.wait_ready().await;
    assert_eq!(cluster.cli("exec web -- echo $FLAG").await.trim(), updated);

    assert!(cluster.cli("get web").await.contains("FILED, FLAG"));
    for line in ["get web -o yaml", "list -o json", "history web -o json", "explain web -o json"] {
        printed += &cluster.cli(line).await;
    }
    let invalid = cluster.client().create(with_secret("invalid", &format!("{flag}\0"))).await.unwrap_err();
    assert!(invalid.to_string().contains("secret_envs"), "{invalid}");
    printed += &invalid.to_string();
    let backup = cluster.folder().join("backup");
    cluster.cli(&format!("cluster backup {}", backup.display())).await;
    cluster.wait_identical().await;
    for index in 0..cluster.nodes.len() {
        cluster.client_of(&[index]).trigger_snapshot().await.unwrap();
        printed += &cluster.log_of(index);
    }
    printed += &cluster.agent_log(0);

    let private = files_with(&cluster.agents[0].data_dir, &updated);
    assert!(!private.is_empty());
    for file in private {
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o077, 0, "{}", file.display());
    }
    for index in 0..cluster.nodes.len() {
        cluster.kill_node(index);
    }
    let stored =
        cluster.nodes.iter().flat_map(|node| ["log", "snapshots"].map(|part| node.data_dir.join(part)));
    for path in stored.chain([backup.clone()]) {
        assert!(
            !files_with(&path, &plain).is_empty(),
            "the search must find a plain value in {}",
            path.display()
        );
    }
    assert!(printed.contains(&plain));
    for secret in [flag, exported, filed, updated] {
        assert!(!printed.contains(&secret), "{secret} is in {printed}");
        for path in cluster.nodes.iter().map(|node| &node.data_dir).chain([&backup]) {
            assert_eq!(files_with(path, &secret), [] as [PathBuf; 0]);
        }
    }
}

/// Sends the first create of a stream's client, and returns the answer.
async fn streamed(cluster: &Cluster, node: usize, open: v1::OpenCreateStream, value: &str) -> String {
    let create = v1::StreamedCreate {
        sequence: 1,
        create: Some(with_secret("streamed", value)),
        ..Default::default()
    };
    let messages = [Message::Open(open), Message::Create(create)];
    let messages = messages.map(|message| v1::CreateSandboxesRequest { message: Some(message) });
    let responses = cluster.raw(node).sandboxes().create_sandboxes(futures::stream::iter(messages)).await;
    format!("{:?}", responses.unwrap().into_inner().skip(1).next().await.unwrap().unwrap())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_through_another_node_is_a_duplicate_unless_a_value_differs() {
    let cluster = Cluster::start_with(ClusterOptions {
        agents: 1,
        slots: 8,
        agent_flags: vec!["--runtime=simulated".into()],
        volumes: Some(VolumeOptions::default()),
        security: Security::Secured,
        ..Default::default()
    })
    .await;
    let nodes = [0, 1, 2].map(|index| cluster.client_of(&[index]));
    let reused = Some("REQUEST_ID_REUSED");

    let create = |value| v1::CreateSandboxRequest {
        request_id: "create".into(),
        namespace: "team".into(),
        home: Some(v1::OwnedVolume { size_bytes: 16 << 20, ..Default::default() }),
        ..with_secret("one", value)
    };
    let first = nodes[0].create(create("a")).await.unwrap();
    assert!(!first.duplicate && nodes[1].create(create("a")).await.unwrap().duplicate);
    assert_eq!(nodes[2].create(create("b")).await.unwrap_err().reason(), reused);
    let id = first.sandbox.unwrap().sandbox_id;
    cluster.wait_phase(&id, Phase::Running).await;

    let batch = |value| v1::BatchCreateSandboxesRequest {
        request_id: "batch".into(),
        creates: vec![with_secret("b0", "a"), with_secret("b1", value)],
        ..Default::default()
    };
    let batched = nodes[0].batch_create(batch("a")).await.unwrap();
    assert!(!batched.duplicate && nodes[1].batch_create(batch("a")).await.unwrap().duplicate);
    assert_eq!(nodes[2].batch_create(batch("b")).await.unwrap_err().reason(), reused);

    let client_id = Uuid::new_v4().to_string();
    let open = |resume| v1::OpenCreateStream { client_id: client_id.clone(), resume, ..Default::default() };
    assert!(streamed(&cluster, 0, open(false), "a").await.contains("duplicate: false"));
    assert!(streamed(&cluster, 1, open(true), "a").await.contains("duplicate: true"));
    assert!(streamed(&cluster, 2, open(true), "b").await.contains("REQUEST_ID_REUSED"));

    // By id, the request does not name the namespace that the secret is bound to.
    let update = |value: &str| v1::UpdateSandboxRequest {
        request_id: "update".into(),
        r#ref: Some(by_id(&id)),
        update_mask: Some(prost_types::FieldMask { paths: vec!["secret_envs".into()] }),
        secret_envs: [("OTHER".into(), value.into())].into(),
        ..Default::default()
    };
    nodes[0].update(update("a")).await.unwrap();
    nodes[1].update(update("a")).await.unwrap();
    assert_eq!(nodes[2].update(update("b")).await.unwrap_err().reason(), reused);
    assert_eq!(cluster.wait_phase(&id, Phase::Running).await.generation, 2);

    let fork = v1::ForkSandboxRequest { r#ref: Some(by_id(&id)), name: "fork".into(), ..Default::default() };
    let fork = nodes[1].fork(fork).await.unwrap().sandbox.unwrap();
    assert_eq!(fork.secret_env_names, ["OTHER", "TOKEN"]);
    // A sandbox runs only if the leader has decrypted its secrets.
    let streamed = nodes[0].get(by_name("streamed"), v1::ReadOptions::default()).await.unwrap().sandbox;
    for sandbox in batched.sandboxes.iter().chain([&fork]).chain(&streamed) {
        cluster.wait_phase(&sandbox.sandbox_id, Phase::Running).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sandbox_never_starts_without_its_secrets() {
    let server_flags = vec!["--max-cluster-version=6".into()];
    let mut cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, server_flags, ..Default::default() }).await;
    let (client, file) = (cluster.client(), cluster.folder().join("keys"));
    // An older node could ignore the field, so the client does not send it.
    cluster.try_cli("create web --secret-env A=1 -- true").await.failed_saying(&["cluster version 7"]);
    let mut stream = client.create_stream("");
    stream.send(with_secret("web", "one")).await.unwrap();
    let unsent = stream.next().await.unwrap().unwrap().result.unwrap_err();
    assert_eq!(unsent.reason(), Some("UPGRADE_REQUIRED"));

    cluster.server_flags().clear();
    cluster.stop_node(0);
    cluster.start_node(0);
    let keyless = eventually("the cluster version is raised", || async {
        let error = client.create(with_secret("web", "one")).await.unwrap_err();
        if error.reason() == Some("NO_SECRETS_KEY") { Ok(error) } else { Err(error.to_string()) }
    })
    .await;
    assert!(keyless.to_string().contains("--secrets-key-file"), "{keyless}");

    fs::write(&file, KEYS[0]).unwrap();
    cluster.server_flags().push(format!("--secrets-key-file={}", file.display()));
    cluster.stop_node(0);
    cluster.start_node(0);
    cluster.wait_ready().await;
    let create = v1::CreateSandboxRequest { wait_for_capacity: true, ..with_secret("web", "one") };
    let id = client.create(create).await.unwrap().sandbox.unwrap().sandbox_id;
    cluster.wait_phase(&id, Phase::Running).await;

    let rotate = async |keys: &[&str]| {
        let old = client.status().await.unwrap().secrets_key_id;
        fs::write(&file, keys.join("\n")).unwrap();
        eventually("the node reads the new key", || async {
            let new = client.status().await.unwrap().secrets_key_id;
            if new == old { Err(new) } else { Ok(()) }
        })
        .await;
        cluster.cli("reset web").await;
        old
    };
    let lost = rotate(&[KEYS[1]]).await;
    let failed = cluster.wait_phase(&id, Phase::Failed).await;
    assert!(
        failed.reason.contains("cannot decrypt the secret TOKEN") && failed.reason.contains(&lost),
        "{failed:?}"
    );
    assert_eq!(failed.running_timestamp, 0);

    // A later line only decrypts.
    rotate(&["AwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMDAwM=", KEYS[1], KEYS[0]]).await;
    cluster.wait_phase(&id, Phase::Running).await;
    assert_eq!(cluster.cli("exec web -- echo $TOKEN").await, "one\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_key_is_rotated_without_entering_a_secret_again() {
    let options = ClusterOptions { agents: 1, security: Security::Secured, ..Default::default() };
    let mut cluster = Cluster::start_with(options).await;
    let old = cluster.secrets_keys();
    cluster.cli("template create pool --secret-env TOKEN=two -- exec sleep 600").await;
    cluster.cli("create web --mode strong --secret-env TOKEN=one -- exec sleep 600").await;
    // These take more than one call.
    for index in 0..9 {
        cluster
            .cli(&format!("template create large-{index} --secret-env A={} -- true", "x".repeat(40_000)))
            .await;
    }
    let web =
        cluster.client().get(by_name("web"), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap();

    cluster.set_secrets_keys(&[0, 1, 2], &[KEYS[1]]).await;
    let lost = cluster.try_cli("secret key reencrypt").await;
    assert!(
        lost.code == Some(1) && lost.stderr.contains("add it") && lost.stdout.contains("missing"),
        "{lost:#?}"
    );
    cluster.set_secrets_keys(&[0, 1], &[KEYS[0], &old]).await;
    cluster.try_cli("secret key reencrypt").await.failed_saying(&["encrypts with", "first line"]);
    cluster.set_secrets_keys(&[2], &[KEYS[0], &old]).await;
    assert!(!cluster.client().reencrypt_secrets().await.unwrap().done);
    let keys = cluster.client().list_secrets_keys().await.unwrap().keys;
    assert!(keys.len() == 2 && keys.iter().all(|key| key.values > 0), "{keys:?}");

    let leader = cluster.wait_leader().await;
    cluster.kill_node(leader);
    cluster.wait_leader().await;
    cluster.try_cli("secret key reencrypt").await.failed_saying(&["did not respond"]);
    cluster.start_node(leader);
    cluster.wait_identical().await;
    let reencrypt = || async {
        let ended = cluster.try_cli("secret key reencrypt").await;
        if ended.code == Some(0) { Ok(ended.stdout) } else { Err(ended.stderr) }
    };
    assert!(eventually("all nodes reach each other", reencrypt).await.contains("unused"));
    assert!(cluster.cli("history --access").await.contains("encrypted with a new key"));
    assert_eq!(cluster.wait_phase(&web.sandbox_id, Phase::Running).await.generation, web.generation);

    cluster.set_secrets_keys(&[0, 1, 2], &[KEYS[0]]).await;
    cluster.cli("reset web").await;
    cluster.wait_phase(&web.sandbox_id, Phase::Running).await;
    cluster.cli("create new --template pool").await;
    for (name, value) in [("web", "one\n"), ("new", "two\n")] {
        assert_eq!(cluster.cli(&format!("exec {name} -- echo $TOKEN")).await, value);
    }
    cluster.wait_identical().await;
}
