//! Moved tags, and the logins of callers and agents.

use std::fs;

use cluster_tests::Cluster;
use serde_json::json;
use test_containerd::{Archive, Containerd, LOGIN, Registry};
use test_networks::alone;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::journeys::open_cluster;
use crate::cluster_images::support::{script, succeeded};

async fn cluster_with_key(key: &tempfile::NamedTempFile) -> Cluster {
    fs::write(key, sandkeeper_pki::generate_secrets_key().unwrap()).unwrap();
    open_cluster(&[format!("--secrets-key-file={}", key.path().display())]).await
}

#[test]
#[ignore = "needs root, crun, busybox, containerd and docker-registry"]
fn a_moved_tag_is_pulled_again_on_request() {
    alone(async || {
        let (registry, containerd, cluster) =
            (Registry::anonymous(), Containerd::new(), open_cluster(&[]).await);
        let push =
            |text: &[u8]| registry.push(&containerd, &Archive::busybox().with_file("etc/v", text), "moves:1");
        let name = push(b"1");
        let run = async |flag: &str| cluster.cli(&format!("run {flag} --image {name} -- cat /etc/v")).await;
        let build = async |flag: &str| {
            script(
                &cluster,
                &format!(
                    "echo FROM {name} | sk image build -t app {flag} - >&2; sk run --image app -- cat /etc/v"
                ),
            )
            .await
        };
        assert_eq!(run("").await, "1");
        push(b"2");
        assert_eq!([run("").await, run("--always-pull").await, run("").await], ["1", "2", "2"]);
        push(b"3");
        assert_eq!([build("").await.stdout, build("--pull").await.stdout, run("").await], ["2", "3", "3"]);

        // What an operator has installed stays.
        cluster
            .cli(&format!("agent image pull {name} --data-dir {}", cluster.agents[0].data_dir.display()))
            .await;
        push(b"4");
        assert_eq!([run("--always-pull").await, run("").await], ["4", "3"]);
        let local = format!("{}/local:1", registry.address());
        cluster.import(&Archive::busybox().named(&local)).await;
        script(&cluster, &format!("echo FROM {local} | sk image build -t app --pull -"))
            .await
            .failed_saying(&["has no image"]);
    });
}

#[test]
#[ignore = "needs root, crun, busybox, containerd, docker-registry and skopeo"]
fn callers_and_agents_use_the_logins_of_podman() {
    alone(async || {
        let (registry, key) = (Registry::authenticated(), tempfile::NamedTempFile::new().unwrap());
        let name = registry.push(&Containerd::new(), &Archive::busybox(), "team/app:1");
        let (cluster, host, (user, password)) = (cluster_with_key(&key).await, registry.address(), LOGIN);
        let steps = format!(
            r"set -x; export HOME=$PWD XDG_RUNTIME_DIR=$PWD/run XDG_CONFIG_HOME=; mkdir run
            unset DOCKER_CONFIG REGISTRY_AUTH_FILE
            skopeo login --tls-verify=false -u {user} -p {password} {host}/team
            echo FROM {name} | sk image build -t app -
            printf 'FROM {name}\nCOPY --from={host}/other / /' | sk image build -t app - 2>&1 | grep 'other.*before the build'
            echo FROM {host}/team/none | sk image build -t app - 2>&1 | grep 'has no image' | grep -v no-registry-login
            mv run .config
            echo FROM {name} | sk image build -t app -
            sk agent image pull {name} --data-dir {0} 2>&1 | grep 'requires a login'
            export REGISTRY_AUTH_FILE=.config/containers/auth.json
            sk agent image pull {name} --data-dir {0}",
            cluster.agents[0].data_dir.display()
        );
        succeeded(script(&cluster, &steps).await);
    });
}

/// Exchanges the identity token `identity` for the token `access`, and redirects requests with that to `registry`.
async fn demand_tokens(listener: TcpListener, registry: String) {
    let challenge = format!(
        "401 No\r\nWWW-Authenticate: Bearer realm=\"http://{}/token\"",
        listener.local_addr().unwrap()
    );
    loop {
        let (mut stream, mut request) = (listener.accept().await.unwrap().0, String::new());
        while !request.contains(if request.starts_with("POST") { "%3Apull" } else { "\r\n\r\n" }) {
            request.push(stream.read_u8().await.unwrap().into());
        }
        let head = if request.contains("refresh_token=identity&") {
            "200 OK".to_owned()
        } else if request.contains("Bearer access\r\n") {
            format!("307 Moved\r\nLocation: http://{registry}{}", request.split(' ').nth(1).unwrap())
        } else {
            challenge.clone()
        };
        let response = format!("HTTP/1.1 {head}\r\nConnection: close\r\n\r\n{}", json!({"token": "access"}));
        stream.write_all(response.as_bytes()).await.unwrap();
    }
}

#[test]
#[ignore = "needs root, crun, busybox, containerd and docker-registry"]
fn a_build_logs_in_with_its_callers_token() {
    alone(async || {
        let (registry, key) = (Registry::anonymous(), tempfile::NamedTempFile::new().unwrap());
        registry.push(&Containerd::new(), &Archive::busybox(), "private:1");
        let (cluster, listener) =
            (cluster_with_key(&key).await, TcpListener::bind("127.0.0.1:0").await.unwrap());
        let host = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(demand_tokens(listener, registry.address()));
        let build = async |kind: &str, token: &str| {
            let config = json!({"auths": {&host: {kind: token}}});
            fs::write(cluster.folder().join("config.json"), config.to_string()).unwrap();
            script(
                &cluster,
                &format!("export DOCKER_CONFIG=$PWD; echo FROM {host}/private:1 | sk image build -t app -"),
            )
            .await
        };
        succeeded(build("identitytoken", "identity").await);
        succeeded(build("registrytoken", "access").await);
        build("identitytoken", "expired").await.failed_saying(&["rejected the stored token"]);
        server.abort();
    });
}
