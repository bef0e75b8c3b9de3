//! Compares a resume with bare QEMU's restore, and a start from a golden snapshot with a boot.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use cluster_tests::{LONG, eventually};
use sandkeeper_client::v1;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::timeout;

use super::harness::{VM, VmCluster, options};
use crate::gateway::latency::{report, seconds};

const ROUNDS: usize = 10;

/// A guest of 256 MiB without disks or a network, which echoes lines on its console.
struct BareQemu(PathBuf);

impl BareQemu {
    /// Boots the guest, and saves it to the file `memory`.
    async fn saved_in(dir: PathBuf) -> Self {
        fs::create_dir(&dir).unwrap();
        let script = "cp /bin/busybox . && printf '#!/busybox sh\\nwhile echo ready; do read line; done\\n' > init && chmod +x init \
                      && printf 'busybox\\ninit\\n' | ./busybox cpio -o -H newc > initramfs 2> /dev/null";
        assert!(Command::new("sh").args(["-c", script]).current_dir(&dir).status().await.unwrap().success());
        let bare = Self(dir);
        let mut qemu = bare.start("-monitor unix:monitor,server=on,wait=off");
        until_ready(&mut qemu).await;
        let mut monitor = UnixStream::connect(bare.0.join("monitor")).await.unwrap();
        let save = "migrate_set_parameter max-bandwidth 100G\nmigrate \"exec:cat > part; mv part memory\"\n";
        monitor.write_all(save.as_bytes()).await.unwrap();
        eventually("the memory is saved", || async {
            fs::metadata(bare.0.join("memory")).map_err(|error| error.to_string())
        })
        .await;
        bare
    }

    fn start(&self, flags: &str) -> Child {
        let qemu = std::env::var("SANDKEEPER_TEST_QEMU").unwrap_or("qemu-system-x86_64".into());
        let kernel =
            std::env::var("SANDKEEPER_TEST_KERNEL").expect("SANDKEEPER_TEST_KERNEL names the kernel");
        let line = format!(
            "exec {qemu} -M microvm -accel tcg -cpu qemu64 -m 256 -nodefaults -display none -serial stdio -kernel {kernel} \
             -initrd initramfs -append 'console=ttyS0 quiet tsc_early_khz=2600000' {flags}"
        );
        let mut command = Command::new("sh");
        command.args(["-c", &line]).current_dir(&self.0).stdin(Stdio::piped()).stdout(Stdio::piped());
        command.kill_on_drop(true).spawn().unwrap()
    }

    /// Restores the guest, and waits for its first answer.
    async fn restore(&self) {
        let mut qemu = self.start("-incoming fd:3 3< memory");
        let mut input = qemu.stdin.take().unwrap();
        // The restore overwrites what the serial port has received before.
        let asking = async {
            loop {
                input.write_all(b"\n").await.unwrap();
                tokio::time::sleep(std::time::Duration::from_millis(5)).await;
            }
        };
        tokio::select! { () = until_ready(&mut qemu) => {}, _ = asking => {} }
    }
}

async fn until_ready(qemu: &mut Child) {
    let mut lines = BufReader::new(qemu.stdout.as_mut().unwrap()).lines();
    while !timeout(LONG, lines.next_line())
        .await
        .unwrap()
        .unwrap()
        .expect("QEMU has exited")
        .contains("ready")
    {}
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a measurement"]
async fn measure_vm_start_latency() {
    let cluster = VmCluster::start(options(1)).await;
    let bare = BareQemu::saved_in(cluster.folder().join("bare")).await;
    let spec = format!("{VM} --home-size 64MiB --grace 0s");
    cluster.cli(&format!("template create golden {spec} -- exec sleep 86400")).await;
    cluster.cli(&format!("template create boot {spec} --no-memory-snapshot -- exec sleep 86400")).await;
    cluster.cli("create box --template boot").await;
    let is_uploaded = async || {
        let request = v1::ListVolumesRequest::default();
        let volumes = cluster.client().list_volumes(request).await.unwrap().volumes;
        volumes.iter().all(|volume| !volume.pinned).then_some(()).ok_or("a volume is pinned".to_owned())
    };
    // Each is timed from the command line until a first command has run.
    let until_usable = async |command: &str, name: &str| {
        seconds(async {
            cluster.cli(command).await;
            cluster.cli(&format!("exec {name} -- true")).await;
        })
        .await
    };
    let [mut restores, mut resumes, mut boots, mut clones] = [const { Vec::new() }; 4];
    for _ in 0..ROUNDS {
        cluster.cli("suspend box").await;
        eventually("the box and the golden snapshot are uploaded", &is_uploaded).await;
        restores.push(seconds(bare.restore()).await);
        for (template, times) in [("boot", &mut boots), ("golden", &mut clones)] {
            times.push(until_usable(&format!("create new --template {template}"), "new").await);
            cluster.cli("terminate new --wait").await;
        }
        resumes.push(until_usable("resume box", "box").await);
    }
    let (restore, resume) = (report("Bare QEMU's restore", restores), report("Resume", resumes));
    let (boot, clone) = (report("Boot", boots), report("Start from a golden snapshot", clones));
    println!(
        "a resume takes {:.1} times a restore, and a boot {:.1} times a start from a snapshot",
        resume / restore,
        boot / clone
    );
    for command in ["template delete golden", "template delete boot", "terminate box --wait"] {
        cluster.cli(command).await;
    }
}
