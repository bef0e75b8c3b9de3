//! Real programs in a Debian container.
#![allow(clippy::print_stdout, reason = "the test shows what the programs printed")]

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::time::Duration;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, ClusterOptions, shell};
use sandkeeper_client::v1;
use test_containerd::Containerd;

use crate::builds::harness::debian_root;

const IMAGE: &str = "sandkeeper.test/debian:latest";
/// The default provider of Chromium's session bus would bring systemd, so another one is named.
const PACKAGES: &[&str] =
    &["python3", "gcc", "libc6-dev", "git", "chromium", "dbus-x11", "sudo", "iputils-ping"];
/// Includes unpacking the image.
const TIMEOUT: Duration = Duration::from_secs(300);

/// Packs the root `$0` as the image `$1`, whose user is `nobody` and may use sudo.
const PACK: &str = r#"
    tar -C "$0" --xattrs --numeric-owner --exclude=./var/cache/apt --exclude=./usr/share/doc -cf 0.tar .
    mkdir -p more/etc/sudoers.d
    echo 'nobody ALL=(ALL) NOPASSWD: ALL' >more/etc/sudoers.d/nobody
    tar -C more --mode=go-w,a+rX -cf 1.tar etc
    printf '{"architecture":"%s","os":"linux","config":{"User":"nobody","Env":["HOME=/tmp"],"WorkingDir":"/tmp"},
        "rootfs":{"type":"layers","diff_ids":["sha256:%s","sha256:%s"]}}' \
        "$(dpkg --print-architecture)" $(sha256sum 0.tar 1.tar | cut -c-64) >config.json
    printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["0.tar","1.tar"]}]' "$1" >manifest.json
    tar --remove-files -cf image.tar manifest.json config.json 0.tar 1.tar"#;

/// The sandbox, a script, and the last line that the script prints.
const WORKLOADS: [(&str, &str, &str); 9] = [
    (
        "gvisor",
        "dmesg | grep -q gVisor && python3 -c 'import multiprocessing as m; print(sum(m.Pool(2).map(abs, [-40, 2])))'",
        "42",
    ),
    (
        "plain",
        "python3 -c 'import multiprocessing as m; print(sum(m.Pool(4).map(abs, range(-1000, 0))))'",
        "500500",
    ),
    (
        "plain",
        r#"printf '#include <stdio.h>\nint main(void) { puts("compiled"); }' >a.c && gcc -O2 a.c && ./a.out"#,
        "compiled",
    ),
    (
        "plain",
        "git init -q -b main a && echo x >a/f && git -C a add f \
         && git -C a -c user.name=a -c user.email=a@example.test commit -qm cloned \
         && git clone -q a b && git -C b log --format=%s",
        "cloned",
    ),
    (
        "plain",
        "echo '<script>document.write(\"<p>\" + 6 * 7 + \"</p>\")</script>' >page.html \
         && chromium --headless --no-sandbox --dump-dom file:///tmp/page.html | grep -o '<p>42</p>'",
        "<p>42</p>",
    ),
    ("plain", "ping -c1 127.0.0.1 | grep -o '1 received'", "1 received"),
    ("plain", "sudo -n id -un || echo refused", "refused"),
    ("setuid", "sudo -n id -un", "root"),
    ("setuid", "ping -c1 127.0.0.1 | grep -o '1 received'", "1 received"),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, containerd, crun, runsc and debootstrap"]
async fn real_workloads_run_in_a_debian_container() {
    let (containerd, work) = (Containerd::new(), tempfile::tempdir().unwrap());
    // Container root must reach containerd's state directory.
    fs::set_permissions(containerd.folder(), Permissions::from_mode(0o711)).unwrap();
    run(Command::new("sh").args(["-ec", PACK]).arg(debian_root(PACKAGES)).arg(IMAGE).current_dir(&work));
    containerd.import(&work.path().join("image.tar"));
    let archive = work.path().join("image.tar");
    let address = format!("--containerd-address={}", containerd.address().display());
    for flags in [
        "--runtime=oci --runtime-class=gvisor=runsc",
        "--runtime=oci --userns",
        "--runtime=containerd",
        "--runtime=containerd --userns",
    ] {
        let agent_flags = flags.split(' ').chain([address.as_str()]).map(str::to_owned).collect();
        let cluster =
            Cluster::start_with(ClusterOptions { agents: 1, agent_flags, ..ClusterOptions::default() }).await;
        if flags.contains("oci") {
            run(cluster
                .command("agent image import --data-dir")
                .args([&cluster.agents[0].data_dir, &archive]));
        }
        let exists = |name: &str| name != "gvisor" || flags.contains(name);
        for name in ["plain", "setuid", "gvisor"].into_iter().filter(|name| exists(name)) {
            let request = v1::CreateSandboxRequest {
                image: IMAGE.to_owned(),
                mode: v1::Mode::Strong.into(),
                network: v1::NetworkMode::None.into(),
                resources: Some(v1::Resources { memory_bytes: Some(1 << 30), ..v1::Resources::default() }),
                runtime_class: if name == "gvisor" { name } else { "" }.to_owned(),
                allow_setuid: name == "setuid",
                ..shell(name, "exec sleep 6000")
            };
            cluster.client().with_deadline(TIMEOUT).create(request).await.unwrap();
        }
        for (name, script, expected) in WORKLOADS.into_iter().filter(|(name, ..)| exists(name)) {
            let mut exec =
                tokio::process::Command::from(cluster.command(&format!("exec {name} -- {script}")));
            let output = tokio::time::timeout(TIMEOUT, exec.output()).await.unwrap().unwrap();
            let printed = String::from_utf8_lossy(&output.stdout);
            println!("{flags} {name}: {script}\n{printed}");
            assert_eq!(printed.trim_end(), expected, "{}", String::from_utf8_lossy(&output.stderr));
        }
        cluster.terminate_all().await;
    }
}
