//! What the steps of a build can reach, and what a build leaves for others.

use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::{Cluster, run_command};
use serde_json::json;
use test_containerd::{Archive, Containerd, LOGIN, Registry};
use test_networks::alone;

use super::comparison::world_with_repositories;
use super::harness::{BASE, build, context, import, options, start};
use crate::conformance::network::{ALLOWED, FORBIDDEN, World};

/// Builds with every kind of step in a cluster that has [`BASE`] and egress to a [`World`].
pub async fn steps_run_in_the_sandbox(cluster: &Cluster, flags: &str) {
    let steps = format!(
        "RUN wget -qO /run.txt {ALLOWED} && ! env | grep SANDKEEPER && ! pidof sandkeeper\n\
         ADD http://{ALLOWED}/index.html /add.txt\n\
         RUN --network=none ! nc -w 1 {ALLOWED} 80 -e true\n\
         RUN --mount=type=cache,target=/cache --mount=type=tmpfs,target=/scratch touch /cache/a /scratch/a\n\
         RUN mkdir /old && echo moved >/old/file\n\
         RUN mv /old /new && rm /bin/vi\n\
         USER app\n\
         RUN echo $HOME >/tmp/own"
    );
    let flags = format!("-t app --egress-allow {ALLOWED}/32 {flags}");
    let built = build(cluster, &flags, &steps).await;
    assert_eq!(built.code, Some(0), "{built:#?}");
    let look = "cat /run.txt /new/file /tmp/own; stat -c %u:%s /add.txt /tmp/own; ! ls -d /old /bin/vi /cache/a 2>/dev/null";
    assert_eq!(cluster.cli(&format!("run --image app -- {look}")).await, "worldmoved\n/tmp\n0:5\n1000:5\n");

    let forbidden = build(cluster, &flags, &format!("RUN nc -w 1 {FORBIDDEN} 80 -e true")).await;
    forbidden.failed_saying(&["line 2", "egress rules"]);
    let proxied = format!("{flags} --build-arg http_proxy=http://127.0.0.1:1");
    build(cluster, &proxied, &format!("ADD http://{ALLOWED}/index.html /a"))
        .await
        .failed_saying(&["Connection refused"]);
    // The agent itself could reach this address.
    let on_host = build(cluster, &flags, &format!("ADD http://{}/a /a", cluster.nodes[0].api)).await;
    on_host.failed_saying(&["line 2", "Connection refused"]);
    build(cluster, &flags, &format!("ADD http://{ALLOWED}/missing /a")).await.failed_saying(&["404"]);
    build(cluster, &flags, r#"RUN ["missing"]"#).await.failed_saying(&["line 2", "cannot start the command"]);
    let greedy = "RUN dd if=/dev/zero of=/dev/null bs=400M count=1";
    build(cluster, &format!("{flags} --memory 192MiB"), greedy).await.failed_saying(&["line 2", "memory"]);
}

async fn git_runs_in_the_sandbox(cluster: &Cluster, flags: &str) {
    let flags = format!("-t app --egress-allow {ALLOWED}/32 {flags}");
    let steps = |host: &str| {
        format!(
            "ADD http://{host}/cgi-bin/git/app.git /app\nRUN <<EOF\n#!/bin/sh\ncp /app/library/file /etc/hostname\nEOF"
        )
    };
    let built = build(cluster, &flags, &steps(ALLOWED)).await;
    assert_eq!(built.code, Some(0), "{built:#?}");
    build(cluster, &flags, &steps(FORBIDDEN)).await.failed_saying(&["line 2", "unable to access"]);
}

async fn with_runtimes(agent_flags: &[&str], programs: &[&str]) {
    let (_world, mut options) = (world_with_repositories(), options(1, 1));
    options.agent_flags.extend(World::agent_flags());
    options.agent_flags.extend(agent_flags.iter().map(|flag| (*flag).to_owned()));
    options.agent_flags.extend(programs.iter().map(|program| format!("--runtime-class={program}={program}")));
    let cluster = start(options).await;
    for program in programs {
        let flags = format!("--no-cache --runtime-class {program}");
        steps_run_in_the_sandbox(&cluster, &flags).await;
        git_runs_in_the_sandbox(&cluster, &flags).await;
    }
}

#[test]
#[ignore = "needs root, crun, runc, busybox, git, nft and iproute2"]
fn steps_have_the_network_and_limits_of_their_sandbox() {
    alone(async || with_runtimes(&[], &["crun", "runc"]).await);
}

#[test]
#[ignore = "needs root, crun, runc, busybox, git, nft and iproute2"]
fn steps_run_in_a_user_namespace() {
    alone(async || with_runtimes(&["--userns"], &["crun", "runc"]).await);
}

#[test]
#[ignore = "needs root, runsc, busybox, git, nft and iproute2"]
fn steps_run_under_gvisor() {
    alone(async || with_runtimes(&[], &["runsc"]).await);
}

#[tokio::test]
#[ignore = "needs root, crun and busybox"]
async fn namespaces_share_neither_steps_nor_cache_mounts() {
    let cluster = start(options(1, 1)).await;
    import(&cluster, "other", &Archive::busybox().named(BASE)).await;
    let steps = "RUN grep -q '^Seccomp:.2' /proc/self/status && grep -q '^NoNewPrivs:.0' /proc/self/status\n\
                 RUN --mount=type=cache,target=/cache cat /proc/sys/kernel/random/uuid >>/cache/ids && cp /cache/ids /";
    let mut ids = Vec::new();
    for namespace in ["default", "other", "default"] {
        let built = build(&cluster, &format!("-n {namespace} -t app"), steps).await;
        assert_eq!(built.code, Some(0), "{built:#?}");
        ids.push(cluster.cli(&format!("run -n {namespace} --image app -- cat /ids")).await);
    }
    assert!(ids[0] == ids[2] && !ids[1].contains(&ids[0]), "{ids:?}");
    let reserved = format!("COPY --from=cluster.invalid/default@sha256:{} /ids /", "0".repeat(64));
    build(&cluster, "-n other -t app", &reserved).await.failed_saying(&["line 2", "reserved"]);
}

#[tokio::test]
#[ignore = "needs root, crun, busybox, containerd and docker-registry"]
async fn no_cache_refreshes_a_base_and_the_agents_copy_outlasts_its_registry() {
    let (registry, containerd, cluster) =
        (Registry::anonymous(), Containerd::new(), start(options(1, 1)).await);
    let dir = context(&cluster, &format!("FROM {}/base:1", registry.address()), &[]);
    for (pushed, flags, built) in [("old", "", "old"), ("new", "", "old"), ("new", "--no-cache", "new")] {
        registry.push(&containerd, &Archive::busybox().with_file("etc/note", pushed.as_bytes()), "base:1");
        cluster.cli(&format!("image build -t app {flags} {}", dir.display())).await;
        assert_eq!(cluster.cli("run --image app -- cat /etc/note").await, built);
    }
    let logins = json!({ "auths": { registry.address(): { "username": LOGIN.0, "password": LOGIN.1 } } });
    fs::write(dir.join("config.json"), logins.to_string()).unwrap();
    drop(registry);
    let mut command = cluster.admin_command(&format!("image build -t app {}", dir.display()));
    command.env("DOCKER_CONFIG", &dir);
    let ended = run_command(command).await;
    assert!(ended.code == Some(0) && ended.stderr.contains("without the registry login"), "{ended:#?}");
}

/// The files below `dir` that contain any line of `text`.
pub fn files_with(dir: &Path, text: &str) -> String {
    let found = Command::new("grep").args(["-rlFs", "--devices=skip", text]).arg(dir).output().unwrap();
    String::from_utf8_lossy(&found.stdout).into_owned()
}

#[tokio::test]
#[ignore = "needs root, crun, busybox, containerd and docker-registry"]
async fn a_login_serves_only_its_build_and_no_secret_is_stored() {
    let (registry, home) = (Registry::authenticated(), tempfile::tempdir().unwrap());
    let base =
        registry.push(&Containerd::new(), &Archive::busybox().with_file("etc/note", b"private"), "base:1");
    let cluster = start(options(1, 1)).await;
    let token = uuid::Uuid::new_v4().to_string();
    let dockerfile = format!(
        "FROM {base}\nRUN --mount=type=secret,id=token cat /run/secrets/token && wc -c </run/secrets/token >/size\n\
         RUN --mount=type=secret,id=token,env=TOKEN echo $TOKEN"
    );
    let dir = context(&cluster, &dockerfile, &[]);
    let build_with = async |namespace: &str, password: &str| {
        let logins =
            json!({ "auths": { registry.address(): { "username": LOGIN.0, "password": password } } });
        fs::write(home.path().join("config.json"), logins.to_string()).unwrap();
        let line = format!("image build -n {namespace} -t app --secret id=token,env=TOKEN {}", dir.display());
        let mut command = cluster.admin_command(&line);
        command.env("DOCKER_CONFIG", home.path()).env("TOKEN", &token);
        let ended = run_command(command).await;
        assert!(!format!("{ended:?}").contains(&token), "{ended:#?}");
        ended
    };
    let built = build_with("default", LOGIN.1).await;
    assert_eq!(built.code, Some(0), "{built:#?}");
    assert_eq!(cluster.cli("run --image app -- cat /etc/note /size").await, "private36\n");

    // The right password is a common word, so the search below is for this wrong one.
    build_with("other", &token).await.failed_saying(&["denied access"]);
    cluster
        .try_cli(&format!("run -n other --image {base} -- true"))
        .await
        .failed_saying(&["requires a login"]);

    // This covers the Raft log with its events, the store, the unpacked layers, the cache and all logs.
    assert_ne!(files_with(&cluster.store_dir(), "wc -c </run/secrets/token"), "");
    assert_eq!(files_with(cluster.folder(), &token), "");
}
