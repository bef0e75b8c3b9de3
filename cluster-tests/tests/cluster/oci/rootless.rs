//! A plain `dev` of an ordinary user. The test itself is root, so that it can prepare that user's host.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use cluster_tests::{
    Cluster, ClusterOptions, Process, alive, by_name, command_of, eventually, eventually_for,
};
use sandkeeper_client::v1;
use serde_json::json;
use test_containerd::{Archive, Containerd, Registry, kill_and_thaw};
use test_networks::alone;

use super::processes_with;
use crate::builds::harness::{BASE, build, import};
use crate::builds::isolation::steps_run_in_the_sandbox;
use crate::conformance::network::{ALLOWED, World, page};

const NOBODY: u32 = 65_534;
/// This allows for `--install` on a busy machine.
const START_LIMIT: Duration = Duration::from_mins(30);
/// The host's address towards the world.
const HOST: &str = "203.0.113.1";

/// Sets up the test's namespaces for the user: a home, the program `$0`, the subordinate ids `$1`, and a way out.
const PREPARE: &str = r#"
    chmod 755 .; mkdir -m 700 home; echo secret >home/secret; chown -R nobody: home
    touch sandkeeper; mount --bind "$0" sandkeeper
    echo "$1" >ids; chmod 644 ids; mount --bind ids /etc/subuid; mount --bind ids /etc/subgid
    mount -t tmpfs tmpfs /dev/net; mknod -m 666 /dev/net/tun c 10 200
    ip route add default via 203.0.113.2"#;

/// A `dev` in place of a cluster's only node.
pub struct Dev {
    pub cluster: Cluster,
    registry: Registry,
    _world: World,
    /// Extra variables for `dev`.
    pub environment: Vec<(&'static str, PathBuf)>,
}

impl Dev {
    pub async fn prepare(subordinate_ids: &str) -> Self {
        let mut cluster =
            Cluster::prepare(ClusterOptions { nodes: 1, agents: 0, ..ClusterOptions::default() }).await;
        "127.0.0.1:7600".clone_into(&mut cluster.nodes[0].api);
        let (world, mut sh) = (World::start(), Command::new("sh"));
        sh.args(["-ec", PREPARE]).arg(cluster.binary()).arg(subordinate_ids).current_dir(cluster.folder());
        assert!(sh.status().unwrap().success());
        Self { cluster, registry: Registry::anonymous(), _world: world, environment: Vec::new() }
    }

    fn as_user(&self, arguments: &[&str]) -> Command {
        let (mut command, home) =
            (command_of(&self.cluster.folder().join("sandkeeper")), self.cluster.folder().join("home"));
        command.args(arguments).uid(NOBODY).gid(NOBODY).current_dir(&home);
        command.env_clear().env("PATH", "/usr/bin:/bin").env("HOME", &home).env("TMPDIR", &home);
        command.envs(self.environment.iter().cloned());
        command
    }

    /// Returns the banner.
    pub async fn start(&mut self, flags: &[&str]) -> String {
        let log = self.cluster.folder().join("dev.log");
        self.cluster.nodes[0].process = Some(Process::start(self.as_user(&[&["dev"], flags].concat()), &log));
        eventually_for(START_LIMIT, "`dev` is ready", || async {
            let printed = fs::read_to_string(&log).unwrap();
            assert!(!printed.contains("error:"), "{printed}");
            if printed.contains("Ctrl-C") { Ok(printed) } else { Err(printed) }
        })
        .await
    }

    /// Starts the containers `web` and `probe`, and checks what the latter can reach.
    async fn check_isolation(&self, has_egress: bool) {
        let (cluster, image) =
            (&self.cluster, self.registry.push(&Containerd::new(), &Archive::busybox(), "app:1"));
        let serve = "echo web >/tmp/index.html; exec httpd -f -p 80 -h /tmp";
        cluster
            .cli(&format!("create web --mode strong --image {image} -p 80 --ready-tcp 80 -- {serve}"))
            .await;
        cluster
            .cli(&format!("create probe --mode strong --image {image} --memory 64MiB -- exec sleep 600"))
            .await;
        let web =
            cluster.client().get(by_name("web"), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap();
        let published = web.endpoints[0].rsplit_once(':').unwrap().1;
        assert_eq!(page(&format!("{HOST}:{published}"), "/").await.unwrap(), "web\n");

        let secret = cluster.folder().join("home/secret");
        let look = format!(
            "cat {0} /proc/*/root{0} /tmp/index.html 2>/dev/null; pidof httpd; id -u",
            secret.display()
        );
        assert_eq!(cluster.cli(&format!("exec probe -- {look}")).await, "0\n");
        let process = format!("run -- cat {}; id -u; stat -c %u /", secret.display());
        assert_eq!(
            cluster.cli(&process).await,
            format!("secret\n{NOBODY}\n0\n"),
            "a process is outside the namespace"
        );

        let address =
            cluster.cli("exec web -- ip -o -4 address show eth0 | tr / ' ' | awk '{print $4}'").await;
        // The bridge, the uplink and its gateway all exist only in the agent's network.
        let hosts =
            ["127.0.0.1", "0.0.0.0", HOST, "10.213.0.1", "169.254.2.1", "169.254.2.2", address.trim()]
                .join(" ");
        let scan = format!(
            "for h in {hosts}; do for p in 80 7600 7603 {published}; do nc -w 1 $h $p -e true && echo $h:$p & done; done; wait"
        );
        assert_eq!(cluster.cli(&format!("exec probe -- {scan}")).await, "");
        let world = cluster
            .try_cli(&format!("exec probe -- nc -w 30 {ALLOWED} 80 -e true && wget -qO- {ALLOWED}"))
            .await;
        assert_eq!(world.stdout, if has_egress { "world" } else { "" }, "{world:#?}");

        assert_ne!(
            cluster.try_cli("exec probe -- dd if=/dev/zero of=/dev/null bs=128M count=1").await.code,
            Some(0)
        );
        for command in ["stats", "suspend", "resume"] {
            cluster.cli(&format!("{command} probe")).await;
        }
        cluster.cli(&format!("create own --mode strong --no-init --image {image} -- exec sleep 600")).await;
        assert_eq!(cluster.cli("exec own -- cat /proc/1/comm").await, "sleep\n");
    }

    /// The command that runs an image whose user is not root.
    fn run_as_app(&self) -> String {
        let image = Archive::busybox().with_config(json!({ "User": "app" })).with_directory("own", 1000);
        let image = self.registry.push(&Containerd::new(), &image.with_file("own/file", b""), "app:2");
        format!("run --image {image} -- touch /own/new; stat -c %u /own/new")
    }

    /// Ends `dev`, which must remove all its processes and files.
    pub async fn end(mut self) {
        assert_eq!(self.cluster.nodes[0].process.take().unwrap().terminate(), Some(0));
        let home = self.cluster.folder().join("home");
        eventually("no process is left", || async {
            let left = processes_with(home.to_str().unwrap());
            if left.is_empty() { Ok(()) } else { Err(format!("{left:?}")) }
        })
        .await;
        assert_eq!(fs::read_dir(home).unwrap().count(), 1);
    }
}

#[test]
#[ignore = "needs root, crun, iproute2, containerd and docker-registry"]
fn dev_isolates_images_with_a_single_id_and_no_flag() {
    alone(async || {
        let mut dev = Dev::prepare("").await;
        let banner = dev.start(&[]).await;
        for expected in
            ["--image are isolated containers", "without --image are NOT isolated", "only the user root"]
        {
            assert!(banner.contains(expected), "{banner}");
        }
        dev.check_isolation(false).await;
        dev.cluster.try_cli(&dev.run_as_app()).await.failed_saying(&["/etc/subuid"]);
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, pasta, nft, iproute2, containerd and docker-registry"]
fn dev_isolates_images_with_egress_and_across_a_restart() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=1", "--slots=8", "--network-nat", "--network-dns", ALLOWED]).await;
        dev.check_isolation(true).await;
        // A distant server does not acknowledge a request at once. pasta then sends a segment without flags.
        let lose = "add table ip loss; add chain ip loss input { type filter hook input priority 0; }; \
                    add rule ip loss input tcp flags psh numgen inc mod 1000 0 drop";
        assert!(
            Command::new("nsenter").args(["--net=/run/netns/world", "nft", lose]).status().unwrap().success()
        );
        assert_eq!(dev.cluster.cli(&format!("exec probe -- timeout 8 wget -qO- {ALLOWED}")).await, "world");

        let (_, agent) =
            processes_with(&format!("agent-1\0--data-dir\0{}/", dev.cluster.folder().display())).remove(0);
        let line = fs::read_to_string(agent.join("cmdline")).unwrap();
        let pid = agent.file_name().unwrap().to_str().unwrap().parse().unwrap();
        kill_and_thaw(pid);
        eventually("the agent is gone", || async { if alive(pid) { Err(String::new()) } else { Ok(()) } })
            .await;
        let arguments: Vec<_> =
            line.split('\0').skip(1).take_while(|word| *word != "--exit-with-parent").collect();
        let mut agent = Process::start(dev.as_user(&arguments), &dev.cluster.folder().join("agent.log"));
        assert_eq!(dev.cluster.cli(&dev.run_as_app()).await, "1000\n");
        assert_eq!(dev.cluster.cli(&format!("exec probe -- wget -qO- {ALLOWED}")).await, "world");
        dev.cluster.client().forward_port(by_name("web"), 80).await.unwrap();
        agent.terminate();
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, crun, newuidmap, pasta, nft, iproute2 and docker-registry"]
fn dev_builds_images() {
    alone(async || {
        let mut dev = Dev::prepare("nobody:200000:65536").await;
        dev.start(&["--nodes=1", "--agents=1", "--network-nat", "--network-dns", ALLOWED]).await;
        import(&dev.cluster, "default", &Archive::busybox().named(BASE)).await;
        steps_run_in_the_sandbox(&dev.cluster, "").await;
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root, crun, iproute2 and docker-registry"]
fn a_failed_build_names_what_the_host_lacks() {
    alone(async || {
        let mut dev = Dev::prepare("").await;
        // This is a node in the test's own tmpfs.
        fs::remove_file("/dev/net/tun").unwrap();
        dev.start(&["--nodes=1", "--agents=1"]).await;
        let cluster = &dev.cluster;
        import(cluster, "default", &Archive::busybox().named(BASE)).await;
        let built = build(cluster, "-t app", "RUN echo built >/note").await;
        assert_eq!(built.code, Some(0), "{built:#?}");
        assert_eq!(cluster.cli("run --image app -- cat /note").await, "built\n");
        for steps in ["RUN chown app /tmp", "USER app\nRUN true"] {
            build(cluster, "-t app", steps).await.failed_saying(&["/etc/subuid"]);
        }
        let offline = build(cluster, "-t app", &format!("RUN nc -w 1 {ALLOWED} 80 -e true")).await;
        offline.failed_saying(&["--network-nat", "pasta"]);
        dev.end().await;
    });
}

#[test]
#[ignore = "needs root"]
fn a_host_that_forbids_user_namespaces_is_told_the_remedy() {
    // Inside a user namespace, the limit does not affect the host.
    let script = r#"echo 0 >/proc/sys/user/max_user_namespaces; exec "$0" dev --runtime oci"#;
    alone(async move || {
        let ended = Command::new("unshare")
            .args(["--map-user=1000", "--map-group=1000", "--keep-caps", "sh", "-ec", script])
            .arg(cluster_tests::binary())
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&ended.stderr);
        assert!(
            ended.status.code() == Some(1) && printed.contains("sysctl -w user.max_user_namespaces="),
            "{printed}"
        );
    });
}
