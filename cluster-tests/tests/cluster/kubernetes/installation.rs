//! Follows `docs/operate/kubernetes.md` against a real API server, and runs the pods that it stores.

use std::fs;

use cluster_tests::{http_get, scrape};
use test_containerd::{BUSYBOX, Containerd};
use test_networks::alone;

use super::api_server::ApiServer;
use super::pod::Pod;
use super::repository;

/// Starts a script that acts as the admin.
const ADMIN: &str =
    ". pki/admin/admin/client.env; export SANDKEEPER_SERVERS=sandkeeper-peers.sandkeeper.svc:7600\n";

/// The shell blocks under a heading of the page.
fn blocks(heading: &str) -> Vec<String> {
    let page = fs::read_to_string(repository().join("docs/operate/kubernetes.md")).unwrap();
    let section = page.split_once(&format!("# {heading}\n")).unwrap().1.split("\n##").next().unwrap();
    section.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0.to_owned()).collect()
}

async fn follow(api: &ApiServer, heading: &str) -> String {
    api.sh(&blocks(heading)[0]).await
}

async fn server(api: &ApiServer, index: usize) -> Pod {
    let (name, ip) = (format!("sandkeeper-{index}"), format!("127.0.1.{}", index + 1));
    Pod::start(api, "StatefulSet/sandkeeper", &name, &ip).await
}

/// Points the agents at the test's containerd, and at a new data directory.
fn machine(containerd: &Containerd, data_dir: &str) -> String {
    let (socket, dir) = (containerd.address(), containerd.folder().display());
    let socket = socket.display();
    format!(
        "--set agent.containerd.socket={socket},agent.containerd.root={dir}/root,agent.dataDir=$PWD/{data_dir}"
    )
}

#[test]
#[ignore = "needs root, containerd, etcd, tini, helm, kubectl and kube-apiserver"]
fn manual_the_documented_installation_runs_scales_and_uninstalls() {
    alone(async || {
        let api = ApiServer::start().await;
        let containerd = Containerd::busybox();
        // This is the test's own mount namespace.
        api.sh("echo 127.0.0.1 localhost > hosts; peers=sandkeeper-peers.sandkeeper.svc
            for n in 0 1 2 3 4; do echo 127.0.1.$((n + 1)) sandkeeper-$n.$peers $peers; done >> hosts
            mount --bind hosts /etc/hosts")
            .await;
        follow(&api, "Create the certificates").await;
        follow(&api, "Create the Secrets").await;
        let notes = follow(&api, "Install with Helm").await;
        assert!(notes.contains("kubectl label node NAME sandkeeper/agent=true"), "{notes}");
        let upgrade = "helm upgrade sandkeeper deploy/helm/sandkeeper -n sandkeeper -f values.yaml";
        api.sh(&format!("{upgrade} {}", machine(&containerd, "agent-1"))).await;
        let archive = containerd.folder().join("busybox.tar");
        api.sh(&format!("sandkeeper agent image import {} --data-dir agent-1", archive.display())).await;

        // Without a quorum, no pod may fail its liveness probe.
        let agent = Pod::start(&api, "DaemonSet/sandkeeper-agent", "worker-1.internal", "127.0.2.1").await;
        let gateway = Pod::start(&api, "Deployment/sandkeeper-gateway", "gateway-1", "127.0.3.1").await;
        let first = server(&api, 0).await;
        for pod in [&agent, &gateway, &first] {
            pod.passes("startupProbe").await;
            pod.passes("livenessProbe").await;
        }
        let servers = [first, server(&api, 1).await, server(&api, 2).await];
        for pod in servers.iter().chain([&agent, &gateway]) {
            pod.passes("readinessProbe").await;
            assert!(!scrape(&pod.address("monitoring")).await.unwrap().is_empty());
        }
        assert_eq!(http_get(&gateway.address("public"), "/v1/capacity").await.unwrap().0, 401);
        let run = format!(
            "{ADMIN}WORD=hello sandkeeper run --image {BUSYBOX} --secret-env WORD -- sh -c 'echo $WORD'"
        );
        assert_eq!(api.sh(&run).await, "hello\n");
        api.sh(&format!("{ADMIN}sandkeeper agents get worker-1-internal")).await;
        agent.delete();
        gateway.delete();

        // Scaling must not restart the running control nodes.
        let template = "kubectl -n sandkeeper get sts sandkeeper -o jsonpath={.spec.template}";
        let (before, scaling) = (api.sh(template).await, blocks("Scale the control nodes"));
        api.sh(&scaling[0]).await;
        assert_eq!(api.sh(template).await, before);

        // The new pods get every option. The HTTPS certificate is a control node's.
        api.sh(&format!("{ADMIN}{}", blocks("Give each agent its own certificate")[0])).await;
        let options = repository().join("cluster-tests/tests/cluster/kubernetes/all-options.yaml");
        let options = format!("-f '{}'", options.display());
        api.sh(&format!(
            "kubectl -n sandkeeper create secret generic store --from-literal AWS_ACCESS_KEY_ID=id
            kubectl -n sandkeeper create secret tls https --cert pki/node/sandkeeper-6/tls.crt \
                --key pki/node/sandkeeper-6/tls.key
            {upgrade} {options} --set agent.runtime=containerd {}",
            machine(&containerd, "agent-2")
        ))
        .await;
        let added = [server(&api, 3).await, server(&api, 4).await];
        let agent = Pod::start(&api, "DaemonSet/sandkeeper-agent", &"long.".repeat(20), "127.0.2.2").await;
        let gateway = Pod::start(&api, "Deployment/sandkeeper-gateway", "gateway-2", "127.0.3.2").await;
        for pod in added.iter().chain([&gateway]) {
            pod.passes("readinessProbe").await;
        }
        api.wait_for(&format!(
            "{ADMIN}[ $(sandkeeper cluster status | grep -cE ' (leader|follower) ') = 5 ]"
        ))
        .await;
        api.wait_for(&format!("{ADMIN}sandkeeper agents list | grep 'READY *joined.*example.com/zone=a'"))
            .await;
        api.wait_for(&format!(
            "{ADMIN}curl -fsS --cacert pki/ca.crt --connect-to ::{} https://localhost/v1/capacity \
                -H \"Authorization: Bearer $(sandkeeper token create t$RANDOM --role viewer)\"",
            gateway.address("public")
        ))
        .await;
        tokio::net::TcpStream::connect(gateway.address("ssh")).await.unwrap();
        agent.delete();
        gateway.delete();
        api.sh(&format!("{ADMIN}{}", scaling[1])).await;
        added.into_iter().for_each(Pod::delete);
        api.sh(&format!("{ADMIN}sandkeeper cluster verify")).await;
        servers.into_iter().for_each(Pod::delete);

        follow(&api, "Uninstall").await;
        assert_eq!(api.sh("kubectl -n sandkeeper get sts,ds,deploy,svc,pdb,cm -o name").await, "");
        follow(&api, "Create the Secrets").await;

        // kubectl rejects unknown fields. Only the agents may draw a warning from Pod Security admission.
        api.sh(&format!(
            "check() {{
                helm template sandkeeper deploy/helm/sandkeeper \"$@\" |
                    kubectl -n sandkeeper apply --dry-run=server --validate=strict --warnings-as-errors -f -
            }}
            check
            check {options} --set server.storage.className=ssd
            kubectl label namespace sandkeeper pod-security.kubernetes.io/warn=restricted
            check --set agent.enabled=false,server.replicas=1
            if check; then exit 1; fi"
        ))
        .await;

        // The base continues with the data of the uninstalled release.
        follow(&api, "Install with kustomize").await;
        let servers = [server(&api, 0).await, server(&api, 1).await];
        for pod in &servers {
            pod.passes("readinessProbe").await;
        }
        api.sh(&format!("{ADMIN}sandkeeper agents get worker-1-internal")).await;
    });
}
