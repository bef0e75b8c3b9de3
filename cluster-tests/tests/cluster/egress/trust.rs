//! Programs that ignore `SSL_CERT_FILE` trust the proxy's authority too.

use std::fs;

use test_networks::alone;

use super::rig::{HEADER, REACHED, Rig, create, exec, expect};
use crate::builds::harness::{DEBIAN, context};

const WGET: &str = "/usr/bin/wget -nv -O- https://api.test";
const APT: &str = "sh -c 'f=$(mktemp -u); /usr/lib/apt/apt-helper -o Acquire::Retries=0 download-file https://api.test/a $f && cat $f'";
const JAVA: &str = "class Get { public static void main(String[] urls) throws Exception {
    for (String url : urls) java.net.URI.create(url).toURL().openStream().transferTo(System.out); } }";

#[test]
#[ignore = "needs root, crun, busybox, nft, iproute2, openssl, Node.js, apt, Wget and sudo"]
fn apt_wget_and_sudo_trust_the_proxy_and_no_image_does() {
    alone(async || {
        let rig = Rig::start(&["curl", "apt", "wget", "sudo"]).await;
        create(&rig, "box", &format!("--allow-setuid {HEADER}")).await;
        let cases = [WGET, APT, "curl -sS https://api.test", "curl -sS https://pypi.test"]
            .map(|line| (line, REACHED));
        for prefix in ["", "sudo"] {
            expect(&rig, "box", prefix, &cases).await;
        }

        let dir = context(&rig, &format!("FROM {DEBIAN}\nRUN {WGET} >/page && sudo {APT} >>/page"), &[]);
        rig.cli(&format!("image build -t app {HEADER} {}", dir.display())).await;
        let traces = "grep -c hello /page; ls /etc/sudoers.d; env | grep sandkeeper-ca; grep -c BEGIN /etc/ssl/certs/*";
        assert_eq!(rig.cli(&format!("run --image app -- {traces}")).await, "2\n1\n");
    });
}

#[test]
#[ignore = "needs root, nft, iproute2, openssl, Node.js and a JDK"]
fn java_trusts_the_proxy_and_other_servers() {
    alone(async || {
        let mut rig = Rig::prepare(1).await;
        let flags = &mut rig.cluster.agents[0].flags;
        flags.retain(|flag| !flag.starts_with("--runtime="));
        flags.push("--runtime=process".to_owned());
        rig.cluster.start_all().await;
        rig.cli("create box --mode strong --network bridge -e JAVA_TOOL_OPTIONS=-Xmx64m --egress-header api.test=A:1 -- exec sleep 600")
            .await;
        let source = rig.folder().join("Get.java");
        fs::write(&source, JAVA).unwrap();
        for password in ["", "-Djavax.net.ssl.trustStorePassword=changeit"] {
            let line = format!("java {password} {} https://pypi.test https://api.test", source.display());
            let output = exec(&rig, "box", &line).await;
            assert_eq!(output.matches(REACHED).count(), 2, "{output}");
            assert!(output.contains("-Xmx64m"), "{output}");
        }
        assert_eq!(rig.world.last_header("a").as_deref(), Some("1"));
    });
}
