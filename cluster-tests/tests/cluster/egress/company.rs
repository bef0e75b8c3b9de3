//! A company's network: one proxy with a password, a private authority, and a mirror.

use std::fs;

use cluster_tests::{Cluster, ClusterOptions, Process, binary, command_of, eventually};
use test_networks::alone;

use super::rig::{FORBIDDEN, NO_NAME, REACHED, REFUSED, Rig, TLS_DENIED, create, curl, exec, expect};
use super::world::{NAME_SERVER, OTHER, PRIVATE, SERVER, UPSTREAM_PROXY, World};
use crate::builds::harness::DEBIAN;

/// Starts `dev` in place of the rig's cluster.
async fn dev(flags: &str) -> Rig {
    let cluster = Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, ..ClusterOptions::default() }).await;
    let mut rig = Rig { cluster, world: World::start().await };
    let dir = rig.folder().to_owned();
    fs::write(
        dir.join("extra.toml"),
        format!("slots = 7\nnetwork_nat = true\nnetwork_dns = '{NAME_SERVER}'"),
    )
    .unwrap();
    let line =
        format!("dev --nodes 1 --agents 1 --data-dir dev --agent-config extra.toml {flags} --trust-ca");
    let mut command = command_of(binary());
    command.args(line.split_whitespace()).arg(World::authority()).current_dir(&dir);
    command.env("SANDKEEPER_PROXY", format!("http://me:hunter2@{UPSTREAM_PROXY}")).env("DOCKER_CONFIG", &dir);
    command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "key");
    "127.0.0.1:7600".clone_into(&mut rig.cluster.nodes[0].api);
    rig.cluster.nodes[0].process = Some(Process::start(command, &dir.join("dev.log")));
    rig
}

async fn until_requested(rig: &Rig, path: &str) {
    eventually(&format!("the server has a request for {path}"), || async {
        let requests = rig.world.records("request");
        let is_there = requests.iter().any(|request| request.path.starts_with(path));
        if is_there { Ok(()) } else { Err(fs::read_to_string(rig.folder().join("dev.log")).unwrap()) }
    })
    .await;
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn dev_sends_pulls_and_builds_through_the_proxy_and_hides_its_password() {
    alone(async || {
        let mut rig = dev("--registry-mirror localhost:1=intranet.test").await;
        let banner = eventually("`dev` is ready", || async {
            let printed = fs::read_to_string(rig.folder().join("dev.log")).unwrap();
            if printed.contains("Ctrl-C") { Ok(printed) } else { Err(printed) }
        })
        .await;
        assert!(banner.contains("7 slots") && !banner.contains("hunter2"), "{banner}");

        rig.cli("create pulled --mode fast --image localhost:1/app:1 -- true").await;
        until_requested(&rig, "/v2/").await;

        rig.cli(&format!("image import {}", World::image(&["curl"]).display())).await;
        let context = tempfile::tempdir().unwrap();
        let dockerfile = format!(
            "FROM {DEBIAN}\nRUN rm -r /etc/ssl/certs\nADD https://intranet.test/added /added\n\
             RUN curl -fsS https://intranet.test http://intranet.test >/fetched && env >/env"
        );
        fs::write(context.path().join("Dockerfile"), dockerfile).unwrap();
        rig.cli(&format!("image build -t app {}", context.path().display())).await;
        let container = rig
            .cli("run --image app -- cat /added /fetched /env; env; curl -fsS https://intranet.test")
            .await;
        assert_eq!(container.matches(REACHED).count(), 4, "{container}");
        let process = rig.cli("run -- env").await;
        assert!(!container.contains("hunter2") && !process.contains("hunter2"), "{container}{process}");
        assert_eq!(rig.cluster.nodes[0].process.take().unwrap().terminate(), Some(0));
    });
}

#[test]
#[ignore = "needs root, crun, nft, iproute2, openssl and Node.js"]
fn dev_reaches_its_store_through_the_proxy() {
    alone(async || {
        let mut rig = dev("--volume-store s3://bucket?endpoint=https://intranet.test").await;
        until_requested(&rig, "/bucket").await;
        rig.cluster.nodes[0].process.take().unwrap().terminate();
    });
}

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl and Node.js"]
fn the_proxy_opens_no_way_around_the_rules() {
    alone(async || {
        let mut rig = Rig::prepare(1).await;
        rig.cluster.agents[0].flags.push(format!("--network-proxy=http://me:hunter2@{UPSTREAM_PROXY}"));
        rig.cluster.agents[0].flags.push("--network-proxy-all".to_owned());
        let rig = rig.launch(&["curl"]).await;
        let disguised = format!("--resolve intranet.test:443:{NAME_SERVER} https://intranet.test");

        create(&rig, "closed", "--no-egress").await;
        let explicit = format!("--proxy http://{UPSTREAM_PROXY} http://api.test");
        let cases = [
            ("https://api.test", NO_NAME),
            (&disguised, TLS_DENIED),
            (SERVER, FORBIDDEN),
            (&explicit, REFUSED),
        ];
        curl(&rig, "closed", &cases).await;
        create(&rig, "denied", &format!("--egress-deny {SERVER}/32")).await;
        let cases =
            [("https://api.test", TLS_DENIED), ("http://intranet.test", FORBIDDEN), (&disguised, TLS_DENIED)];
        curl(&rig, "denied", &cases).await;
        create(&rig, "open", "").await;
        let renamed = format!("--header 'Host: private.test' http://{OTHER}");
        curl(&rig, "open", &[(PRIVATE, REFUSED), (&renamed, FORBIDDEN)]).await;
        curl(&rig, "open", &[("http://host.test", "the agent's host")]).await;
        // Other ports are routed, since proxies refuse them.
        expect(&rig, "open", "timeout 20 nc", &[("api.test 5432", SERVER)]).await;
        assert!(rig.world.records("upstream").is_empty());

        curl(&rig, "open", &[("https://intranet.test", REACHED), ("http://api.test", REACHED)]).await;
        assert_eq!(rig.world.records("upstream").len(), 2);
        let page = exec(&rig, "open", "curl -sS http://api.test/squid-error").await;
        assert!(page.contains("responded with 503") && !page.contains("Basic"), "{page}");
        rig.cli("update open --no-egress").await;
        curl(&rig, "open", &[(&disguised, TLS_DENIED)]).await;
    });
}
