//! `sandkeeper doctor` on hosts and clusters with real faults.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use serde_json::Value;
use test_ports::Ports;
use test_wait::blocking::eventually;

use crate::support::{command, text};

/// The exit code, and each finding as `status check: message -> remedy`.
#[derive(Debug)]
struct Report(Option<i32>, Vec<String>);

impl Report {
    fn of(command: &mut Command) -> Self {
        let output = command.output().expect("the command runs");
        let json: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
        let line = |finding: &Value| {
            let [status, check, message, remedy] =
                ["status", "check", "message", "remedy"].map(|key| finding[key].as_str().expect("a string"));
            assert_eq!(remedy.is_empty(), status == "ok", "{finding}");
            format!("{status} {check}: {message} -> {remedy}")
        };
        Self(output.status.code(), json["findings"].as_array().expect("a list").iter().map(line).collect())
    }

    fn find(&self, start: &str, part: &str) -> Option<&String> {
        self.1.iter().find(|line| line.starts_with(start) && line.contains(part))
    }

    #[track_caller]
    fn has(&self, start: &str, part: &str) -> &Self {
        assert!(self.find(start, part).is_some(), "no `{start}` with `{part}` in {self:#?}");
        self
    }

    #[track_caller]
    fn exits(&self, code: i32) {
        assert_eq!(self.0, Some(code), "{self:#?}");
    }
}

fn sandkeeper(dir: &Path, line: &str) -> Command {
    let mut command = command(&line.split(' ').collect::<Vec<_>>());
    command.current_dir(dir);
    command
}

fn doctor(dir: &Path, line: &str) -> Report {
    Report::of(&mut sandkeeper(dir, &format!("doctor -o json {line}")))
}

/// Runs a script in new mount and network namespaces, with an empty /run as its directory. `$DOCTOR` is the command.
fn isolated(script: &str) -> Report {
    let script = format!(
        "mount -t tmpfs -o mode=1777 none /run; cd /run; touch sk; mount --bind \"$0\" sk; ip link set lo up
        export TMPDIR=/run DOCTOR='/run/sk doctor -o json'
        NOBODY='setpriv --reuid 65534 --regid 65534 --clear-groups'
        {script}"
    );
    let mut command = Command::new("unshare");
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
    Report::of(command.args(["--mount", "--net", "sh", "-ec", &script, env!("CARGO_BIN_EXE_sandkeeper")]))
}

struct Daemon(Child);

impl Daemon {
    fn start(dir: &Path, role: &str, settings: &str) -> Self {
        fs::write(dir.join(format!("{role}.toml")), settings).expect("the directory is writable");
        let line = format!("{role} --config {role}.toml --exit-with-parent {}", std::process::id());
        Self(sandkeeper(dir, &line).stderr(Stdio::null()).spawn().expect("the binary starts"))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn it_finds_the_cluster_in_the_settings_and_follows_its_failures() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::take(1));
    let (dir, api) = (dir.path(), ports.socket(0));
    let settings = format!(
        "name = 'n'\ndata_dir = 'n'\nbootstrap_expect = 1\nlisten_api = '{api}'\nlost_after = '3s'\n\
         listen_peer = '127.0.0.1:0'\nlisten_http = '127.0.0.1:0'"
    );
    let reports = |code: i32, start: &str, part: &str| {
        eventually(part, || {
            let report = doctor(dir, "cluster --config-dir .");
            report.0 == Some(code) && report.find(start, part).is_some()
        });
    };
    let server = Daemon::start(dir, "server", &settings);
    reports(1, "error agents", "no agent");
    let settings = format!("agent_id = 'w'\ndata_dir = 'w'\nruntime = 'simulated'\nservers = '{api}'");
    let agent = Daemon::start(dir, "agent", &settings);
    reports(0, "ok agents", "1 of 1");
    drop(agent);
    reports(1, "error agents", "lost: w");
    drop(server);
    doctor(dir, "--config-dir .")
        .has("error connection", "refused")
        .has("warning settings", "volume_store")
        .has("error quorum", "--servers")
        .exits(3);
}

#[test]
fn a_silent_server_and_a_hung_file_time_out() {
    let (dir, silent) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    nix::unistd::mkfifo(&dir.path().join("agent.toml"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let line = format!("--config-dir . --deadline 1s --servers {}", silent.local_addr().unwrap());
    doctor(dir.path(), &line).has("error settings", "timed out").has("error quorum", "").exits(3);
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_hung_program_is_killed_with_its_children() {
    // The lock is free once `flock` and its child have both exited.
    let script = r#"printf '#!/bin/sh\nexec flock /run/held sleep 120' >hang; chmod +x hang
        printf 'agent_id="w"\ndata_dir="w"\nruntime="oci"\nruntime_classes=["a=/run/hang"]' >agent.toml
        $DOCTOR host --config-dir . --deadline 5s || test -e held
        flock --wait 20 held true"#;
    isolated(script).has("error runtime", "timed out").exits(0);
}

#[test]
fn it_reports_faults_in_the_settings_and_creates_no_files() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::take(1));
    let dir = dir.path();
    let empty = sandkeeper(dir, "doctor host --config-dir .").output().unwrap();
    assert!(
        empty.status.code() == Some(2) && text(&empty.stderr).contains("has no server.toml"),
        "{empty:?}"
    );
    fs::write(dir.join("server.toml"), "data_dri = 'n'").unwrap();
    fs::write(dir.join("gateway.toml"), "https_key_file = 'k'").unwrap();
    let agent =
        "agent_id = 'w'\ndata_dir = 'w'\ntls_dir = 'tls'\nruntime = 'oci'\nruntime_classes = ['a=/missing']";
    fs::write(dir.join("agent.toml"), format!("{agent}\nservers = '{}'", ports.socket(0))).unwrap();
    doctor(dir, "host --config-dir .")
        .has("error settings", "server.toml:1")
        .has("error settings", "the key has no certificate")
        .has("error certificate", "tls.crt")
        .has("error runtime", "")
        .exits(1);
    assert_eq!(fs::read_dir(dir).unwrap().count(), 3);
}

#[test]
#[ignore = "needs root, crun and iproute2"]
fn a_laptop_gets_warnings_and_needs_no_cluster() {
    let faults = "[ ! -e /etc/subuid ] || mount --bind /dev/null /etc/subuid; ulimit -n 900; $NOBODY $DOCTOR";
    isolated(faults)
        .has("ok runtime", "")
        .has("warning users", "usermod")
        .has("warning cgroups", "Delegate=")
        .has("warning limits", "900")
        .has("note access", "sandkeeper dev")
        .exits(0);
    isolated(&format!("{faults} --strict")).exits(1);
    isolated(&format!("{faults} --servers 127.0.0.1:1")).has("note users", "usermod").exits(3);
    // This limit belongs to the new user namespace.
    let forbidden = "$NOBODY unshare --map-current-user --keep-caps sh -ec \
        'echo 0 >/proc/sys/user/max_user_namespaces; $DOCTOR host'";
    isolated(forbidden).has("warning runtime", "sysctl -w user.max_user_namespaces");
}

#[test]
#[ignore = "needs root, nft and iproute2"]
fn an_agent_gets_errors_for_a_full_disk_and_a_taken_subnet() {
    let script =
        "mkdir w; mount -t tmpfs -o size=1M none w; fallocate -l 1M w/full; ip route add 10.9.0.0/16 dev lo
        printf 'agent_id=\"w\"\ndata_dir=\"w\"\nnetwork_nat=true\nnetwork_subnet=\"10.9.0.0/20\"' >agent.toml
        $DOCTOR host --config-dir .";
    isolated(script).has("error disk", "has only 0").has("error egress", "overlaps").exits(1);
}

#[test]
#[ignore = "needs root, nft, iptables and iproute2"]
fn the_remedy_for_a_firewall_clears_its_finding() {
    let check = "printf 'agent_id=\"w\"\ndata_dir=\"w\"\nnetwork_nat=true' >agent.toml
        printf 'data_dir=\"n\"\nlisten_api=\"0.0.0.0:7600\"\nadvertise_api=\"127.0.0.1:7600\"' >server.toml
        $DOCTOR host --config-dir .";
    let nft = |hook: &str| {
        format!(
            "nft 'add table inet t; add chain inet t c {{ type filter hook {hook} priority 0; }}; add rule inet t c drop'"
        )
    };
    for (fault, name) in [
        ("iptables -N DOCKER-USER; iptables -P FORWARD DROP; iptables -A FORWARD -i sk+ -j ACCEPT", "Docker"),
        ("iptables -P INPUT DROP; iptables -A INPUT -i lo -j ACCEPT", "port 7600"),
        ("iptables-legacy -P FORWARD DROP", "iptables-legacy drops"),
        (nft("forward").as_str(), "inet t"),
        (format!("{}; nft insert rule inet t c iifname lo accept", nft("input")).as_str(), "port 7600"),
    ] {
        let report = isolated(&format!("{fault}\n{check}"));
        let finding = report.has("warning firewall", name).find("warning firewall", name).unwrap();
        let remedy = finding.rsplit('`').nth(1).unwrap();
        isolated(&format!("{fault}\n{remedy}\n{check}")).has("ok firewall", "");
    }
}

#[test]
#[ignore = "needs root, crun, pasta, busybox, nft, iptables and iproute2"]
fn a_real_container_tests_the_network_and_leaves_nothing() {
    let host = "ip netns add far; ip link add near up type veth peer name wan netns far
        ip addr add 198.51.100.1/24 dev near; ip route add default via 198.51.100.2
        ip -n far addr add 198.51.100.2/24 dev wan; ip -n far link set wan up
        mount -t tmpfs none /dev/net; mknod -m 666 /dev/net/tun c 10 200
        touch index.html; ip netns exec far busybox httpd -f >/dev/null 2>&1 &
        trap \"kill $!\" EXIT; until busybox wget -qO- 198.51.100.2; do sleep .1; done
        ip link add virbr0 type bridge; echo 0 >/proc/sys/net/ipv4/ip_forward
        mkdir -m 1777 scratch; TMPDIR=/run/scratch";
    let check = "$DOCTOR host --url http://198.51.100.2/
        rmdir scratch; test \"$(ls netns)\" = far; ! nft list tables | grep -q sandkeeper";
    for user in ["", "$NOBODY"] {
        isolated(&format!("{host}\n{user} {check}")).has("ok container", "").has("ok download", "").exits(0);
    }
    let nft = "nft 'add table ip t; add chain ip t c { type filter hook forward priority 0; policy drop; }
        add chain ip t end; add rule ip t end log prefix \"accept\" reject
        add rule ip t c tcp dport 81 reject with icmp type net-unreachable; add rule ip t c jump end'";
    let iptables = "iptables -A FORWARD -p tcp --dport 81 -j REJECT --reject-with net-unreach; iptables -A FORWARD -j REJECT";
    for firewall in [iptables, nft] {
        let blocked = isolated(&format!("{host}\n{firewall}\n{check}"));
        blocked.has("ok container", "").has("error download", "firewall").exits(1);
        let remedy = blocked.find("warning firewall", "").unwrap().rsplit('`').nth(1).unwrap();
        let opened = format!("{host}\n{firewall}\n{remedy}");
        isolated(&format!("{opened}\n{check}")).has("ok download", "").exits(0);
        // The operator's own rule still applies.
        isolated(&format!("{opened}\n$DOCTOR host --url http://198.51.100.2:81/"))
            .has("error download", "unreachable");
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn a_runtime_that_fails_silently_is_found_and_selinux_is_named() {
    let script = r#"printf '#!/bin/sh\n[ "$1" = --version ] && echo crun' >silent; chmod +x silent
        printf 'agent_id="w"\ndata_dir="w"\nruntime="oci"\nruntime_classes=["runc=/run/silent"]' >agent.toml
        mkdir groups; mount --rbind /sys/fs/cgroup groups; mount -t tmpfs none /sys/fs
        mkdir /sys/fs/selinux /sys/fs/cgroup; mount --move groups /sys/fs/cgroup; echo 1 >/sys/fs/selinux/enforce
        $DOCTOR host --config-dir ."#;
    isolated(script).has("ok runtime", "").has("error container", "SELinux is enforcing").exits(1);
}
