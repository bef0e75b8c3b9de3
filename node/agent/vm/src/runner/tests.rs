//! The runner with real VMs. A boot is slow, so most checks use clones of one saved VM.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags, mount, umount2};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;
use sandkeeper_proto::v1;
use sandkeeper_supervisor::frame;
use tempfile::TempDir;
use test_wait::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Child;

use super::{COMMAND, Disk, End, Record, Spec, StartError, Tap};
use crate::boot::{self, Kernel};
use crate::client::{Client, Error, State};
use crate::guest::tests::harness::{Disks, example, run, sh};
use crate::memory::Key;
use crate::protocol::{self, Identity};
use crate::qemu::Qemu;

const UID: u32 = 1_999_000_000;
const COUNTER: &str = "trap 'echo bye; exit 7' TERM; nc -ll -p 80 -e cat &
    while :; do echo $((count += 1)); sleep 0.1; done";

/// The files of one VM. Its memory image is on a tmpfs, so that a test can fill it.
struct Files {
    spec: Spec,
    directory: TempDir,
}

impl Files {
    /// Copies the writable disks and the memory image of `original`.
    fn copy(original: &Spec) -> Self {
        let (mut spec, directory) = (original.clone(), tempfile::tempdir().unwrap());
        for disk in spec.disks.iter_mut().filter(|disk| !disk.read_only) {
            let copy = directory.path().join(&disk.serial);
            run(Command::new("cp").arg(&disk.path).arg(&copy));
            disk.path = copy;
        }
        let volume = directory.path().join("machine");
        fs::create_dir(&volume).unwrap();
        mount(Some("tmpfs"), &volume, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        if let Some(image) = spec.memory_image.replace(volume.join("memory")) {
            fs::copy(image, volume.join("memory")).unwrap();
        }
        Self { spec, directory }
    }

    fn clone_with(&self, key: &Key, hostname: &str) -> Self {
        let mut clone = Self::copy(&self.spec);
        clone.spec.restore = Some(key.clone());
        hostname.clone_into(&mut clone.spec.guest.identity.hostname);
        clone
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn resize_volume(&self, size: &str) {
        let (none, options) = (None::<&str>, format!("size={size}"));
        mount(none, &self.path("machine"), none, MsFlags::MS_REMOUNT, Some(&*options)).unwrap();
    }

    fn log(&self) -> String {
        fs::read_to_string(self.path("log")).unwrap()
    }

    fn record(&self) -> Record {
        Record::read(self.directory.path()).unwrap()
    }

    /// Starts a runner in a network namespace of its own, where opening the tap device creates it.
    async fn start(&self) -> Result<Runner, StartError> {
        self.spec.write(self.directory.path()).unwrap();
        let log = fs::File::create(self.path("log")).unwrap();
        let mut command = tokio::process::Command::new("unshare");
        command.arg("--net").arg(example()).arg(COMMAND).arg(self.directory.path());
        command.stdin(Stdio::null()).stderr(log.try_clone().unwrap()).stdout(log);
        let process = command.process_group(0).kill_on_drop(true).spawn().unwrap();
        let client = Client::new(self.directory.path().to_owned());
        client.started().await?;
        Ok(Runner { process, client })
    }

    async fn memory_lost(&self) -> String {
        match self.start().await.err() {
            Some(StartError::MemoryLost(reason)) => reason,
            other => panic!("{other:?}"),
        }
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        let _ = umount2(&self.path("machine"), MntFlags::MNT_DETACH);
    }
}

struct Runner {
    process: Child,
    client: Client,
}

impl Runner {
    fn pid(&self) -> Pid {
        Pid::from_raw(self.process.id().unwrap() as i32)
    }

    fn qemu(&self) -> Pid {
        let children = Command::new("pgrep").arg("-P").arg(self.pid().to_string()).output().unwrap().stdout;
        Pid::from_raw(str::from_utf8(&children).unwrap().trim().parse().unwrap())
    }

    async fn sh(&self, script: &str) -> String {
        sh(self.client.task().await.unwrap(), "", script).await
    }

    async fn exit_code(mut self) -> Option<i32> {
        self.process.wait().await.unwrap().code()
    }
}

fn spec(disks: &Disks) -> Spec {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let kernel = Kernel::find(variable("SANDKEEPER_TEST_KERNEL").as_deref()).unwrap();
    let qemu = Qemu::find(variable("SANDKEEPER_TEST_QEMU").as_deref()).unwrap();
    let disk = |(serial, path, read_only): &(&str, PathBuf, bool)| Disk {
        path: path.clone(),
        read_only: *read_only,
        serial: (*serial).to_owned(),
    };
    let envs = [("PATH".to_owned(), "/bin".to_owned())].into();
    Spec {
        machine: qemu.probe(kernel.path(), &disks.path("cache")).unwrap(),
        kernel: kernel.path().to_owned(),
        initramfs: boot::initramfs(&kernel, &disks.path("cache")).unwrap(),
        memory_bytes: 128 << 20,
        cpus: 1,
        disks: disks.attached.iter().map(disk).collect(),
        tap: Some(Tap { name: "tap0".to_owned(), mac: [2, 0, 0, 0, 0, 1] }),
        uid: UID,
        memory_image: None,
        restore: None,
        guest: protocol::Spec {
            command: ["sh", "-c", COUNTER].map(Into::into).into(),
            working_dir: "/".into(),
            identity: Identity { hostname: "original".to_owned(), envs, ..Identity::default() },
            ..protocol::Spec::default()
        },
    }
}

#[tokio::test]
#[ignore = "needs root, QEMU, a kernel, busybox-static and erofs-utils"]
async fn a_vm_is_confined_saved_and_cloned_and_every_end_is_recorded() {
    let test = async {
        let disks = Disks::new();
        let original = Files::copy(&spec(&disks));
        let runner = original.start().await.unwrap();
        check_confinement(&original, &runner);
        check_connections(&runner).await;
        check_abandoned_task(&runner).await;
        let key = save(&original, runner).await;
        check_clones(&original, &key).await;
        check_crashes(&original, &key).await;
        check_lost_memory(&original, &key).await;
    };
    tokio::time::timeout(Duration::from_secs(300), Box::pin(test)).await.unwrap();
}

fn check_confinement(files: &Files, runner: &Runner) {
    let (qemu, runner) = (format!("/proc/{}", runner.qemu()), format!("/proc/{}", runner.pid()));
    let status = |process: &str| fs::read_to_string(format!("{process}/status")).unwrap();
    let ids = format!("{UID}\t{UID}\t{UID}\t{UID}\n");
    for status in [status(&qemu), status(&runner)] {
        for line in [&format!("Uid:\t{ids}Gid:\t{ids}"), "CapPrm:\t0000000000000000\n", "NoNewPrivs:\t1\n"] {
            assert!(status.contains(line), "{status}");
        }
    }
    assert!(status(&qemu).contains("Seccomp:\t2\n"));
    let visible = |path: &Path| Path::new(&format!("{qemu}/root{}", path.display())).exists();
    assert!(visible(Path::new("/kernel")));
    assert!(!visible(files.directory.path()) && !visible(Path::new("/proc")) && !visible(Path::new("/run")));
    for kind in ["net", "pid"] {
        let namespace = |process: &str| fs::read_link(format!("{process}/ns/{kind}")).unwrap();
        assert_ne!(namespace(&qemu), namespace(&runner));
    }
    let limits = fs::read_to_string(format!("{qemu}/limits")).unwrap();
    assert!(
        limits.lines().any(|line| line.starts_with("Max file size") && line.contains("33554432")),
        "{limits}"
    );
    assert!(!files.path("vm-spec.json").exists());
}

async fn check_connections(runner: &Runner) {
    assert_eq!(runner.sh("echo kept > /file; hostname").await, "original\n");
    assert!(matches!(runner.client.tcp(81).await, Err(Error::Refused(_))));
    eventually("the guest listens", async || runner.client.tcp(80).await.is_ok()).await;
    let (mut socket, mut echo) = (runner.client.tcp(80).await.unwrap(), [0; 4]);
    runner.client.pause().await.unwrap();
    assert_eq!(runner.client.state().await.unwrap(), State::Paused);
    assert!(matches!(runner.client.task().await, Err(Error::Failed(_))));
    socket.write_all(b"ping").await.unwrap();
    runner.client.resume().await.unwrap();
    socket.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"ping");
    runner.client.sync().await.unwrap();
}

/// A command ends with its caller, even if its unread input fills every buffer on the way.
async fn check_abandoned_task(runner: &Runner) {
    let command =
        v1::ExecCommand { command: vec!["sleep".into(), "777".into()], stdin: true, ..Default::default() };
    let input = v1::ExecInput { input: Some(v1::exec_input::Input::Stdin(vec![0; 32 << 10].into())) };
    let (mut task, mut start, mut stdin) = (runner.client.task().await.unwrap(), Vec::new(), Vec::new());
    frame::encode(&v1::ExecTask::from(v1::exec_task::Task::Command(command)), &mut start);
    frame::encode(&input, &mut stdin);
    task.write_all(&start).await.unwrap();
    let count = async || runner.sh("ps | grep -c 'sleep 77[7]'").await;
    eventually("the command runs", async || count().await == "1\n").await;
    while let Ok(written) = tokio::time::timeout(Duration::from_secs(1), task.write_all(&stdin)).await {
        written.unwrap();
    }
    drop(task);
    eventually("the command has ended", async || count().await == "0\n").await;
}

async fn save(files: &Files, runner: Runner) -> Key {
    let client = runner.client.clone();
    files.resize_volume("1m");
    let error = client.save().await.unwrap_err().to_string();
    assert!(error.starts_with("cannot save the memory: No space left"), "{error}");
    assert_eq!((client.state().await.unwrap(), files.record().end), (State::Paused, None));
    client.resume().await.unwrap();
    assert_eq!(runner.sh("cat /file").await, "kept\n");

    // The caller gives up as soon as the save has begun.
    files.resize_volume("256m");
    tokio::select! {
        _ = client.save() => {}
        () = eventually("the save has begun", async || !matches!(client.state().await, Ok(State::Running))) => {}
    }
    assert_eq!(runner.exit_code().await, Some(0));
    let key = client.save().await.unwrap();
    assert_eq!(files.record().end, Some(End::Saved(key.clone())));
    key
}

async fn check_clones(original: &Files, key: &Key) {
    let mut random = Vec::new();
    for name in ["first", "second"] {
        let clone = original.clone_with(key, name);
        let runner = clone.start().await.unwrap();
        assert!(clone.record().memory_consumed);
        random.push(runner.sh("od -An -N16 -tx1 /dev/urandom").await);
        assert_eq!(runner.sh("hostname; cat /file").await, format!("{name}\nkept\n"));
        eventually("the clone logs", async || !clone.log().is_empty()).await;

        // The shim signals the whole process group, also of a paused VM.
        runner.client.pause().await.unwrap();
        killpg(runner.pid(), Signal::SIGTERM).unwrap();
        assert_eq!(runner.exit_code().await, Some(7));
        assert_eq!(clone.record().end, Some(End::Exited { code: 7, out_of_memory: false }));
        let log = original.log() + &clone.log();
        let counted: Vec<_> = (1..log.lines().count()).map(|count| count.to_string()).collect();
        assert_eq!(log, counted.join("\n") + "\nbye\n");

        // The disks have changed, so the key is of no use any more.
        assert_eq!(clone.memory_lost().await, "the memory image is missing");
    }
    assert_ne!(random[0], random[1]);
}

async fn check_crashes(original: &Files, key: &Key) {
    let reason = |files: &Files| match files.record().end {
        Some(End::Crashed { reason, .. }) => reason,
        other => panic!("{other:?}"),
    };
    let clone = original.clone_with(key, "killed");
    let runner = clone.start().await.unwrap();
    kill(runner.qemu(), Signal::SIGKILL).unwrap();
    assert_eq!(runner.exit_code().await, Some(255));
    assert_eq!(reason(&clone), "QEMU was killed by SIGKILL");

    let clone = original.clone_with(key, "panics");
    let runner = clone.start().await.unwrap();
    runner.sh("echo c > /proc/sysrq-trigger").await;
    assert_eq!(runner.exit_code().await, Some(255));
    assert!(reason(&clone).starts_with("the guest's kernel panicked: sysrq"), "{}", reason(&clone));
    assert!(!clone.log().contains("panic"));

    let clone = original.clone_with(key, "orphan");
    let runner = clone.start().await.unwrap();
    let (status, client) = (format!("/proc/{}/status", runner.qemu()), runner.client.clone());
    kill(runner.pid(), Signal::SIGKILL).unwrap();
    assert_eq!(runner.exit_code().await, None);
    eventually("QEMU has exited", async || {
        fs::read_to_string(&status).map_or(true, |status| status.contains("zombie"))
    })
    .await;
    assert!(matches!(client.save().await, Err(Error::Gone)));
}

async fn check_lost_memory(original: &Files, key: &Key) {
    let mut clone = original.clone_with(key, "lost");
    let (image, disk) = (clone.path("machine/memory"), clone.path(protocol::ROOT_DISK));
    let (mut bytes, disk_before) = (fs::read(&image).unwrap(), fs::read(&disk).unwrap());

    clone.spec.memory_bytes *= 2;
    assert!(clone.memory_lost().await.starts_with("the memory image does not fit this VM"));
    clone.spec.memory_bytes /= 2;

    // QEMU gets the whole stream, but the image's end is not authentic.
    *bytes.last_mut().unwrap() ^= 1;
    fs::write(&image, &bytes).unwrap();
    assert!(clone.memory_lost().await.starts_with("the memory image is damaged"));
    assert!(!clone.record().memory_consumed && fs::read(&disk).unwrap() == disk_before);

    clone.spec.restore = None;
    clone.spec.guest.command = ["sh", "-c", "cat /file; exit 3"].map(Into::into).into();
    assert_eq!(clone.start().await.unwrap().exit_code().await, Some(3));
    assert_eq!((clone.log(), image.metadata().unwrap().len()), ("kept\n".to_owned(), 0));
}
