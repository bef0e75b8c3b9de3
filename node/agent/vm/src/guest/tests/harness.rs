//! Boots the guest under QEMU, with busybox as the root image.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use sandkeeper_proto::v1::{self, exec_output::Output, exec_task::Task};
use sandkeeper_supervisor::frame;
use tempfile::TempDir;
use test_wait::eventually;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;

use crate::boot::{self, KERNEL_ARGUMENTS, Kernel};
use crate::channel::{Session, Stream};
use crate::protocol::{IMAGE_DISK, PORT_NAME, PROGRAM_DISK, ROOT_DISK, Reply, Request, Spec};

/// The files of a VM, which outlast its boots.
pub(crate) struct Disks {
    dir: TempDir,
    /// The serial number and file of each, and whether it is read-only.
    pub(crate) attached: Vec<(&'static str, PathBuf, bool)>,
}

pub(crate) fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

/// The program of the guest and the runner.
pub(crate) fn example() -> PathBuf {
    test_examples::program("vm")
}

impl Disks {
    pub(crate) fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let (files, image) = (dir.path().join("files"), dir.path().join("image"));
        let script = "mkdir -p $0/bin $0/etc $0/tmp; cd $0; chmod 1777 tmp; cp $(command -v busybox) bin/
            for name in $(busybox --list); do [ -e bin/$name ] || ln -s busybox bin/$name; done
            printf 'root:x:0:0::/root:/bin/sh\\napp:x:1000:1001::/home/app:/bin/sh\\n' > etc/passwd";
        run(Command::new("sh").args(["-ec", script]).arg(&files));
        run(Command::new("mkfs.erofs").arg("--all-root").arg(&image).arg(&files));
        let program = boot::program_disk(&example(), dir.path()).unwrap();
        let mut disks =
            Self { dir, attached: vec![(IMAGE_DISK, image, true), (PROGRAM_DISK, program, true)] };
        disks.add(ROOT_DISK, false);
        disks
    }

    /// Adds an empty ext4 disk of 32 MiB.
    pub(super) fn add(&mut self, serial: &'static str, read_only: bool) -> PathBuf {
        let path = self.path(serial);
        File::create(&path).unwrap().set_len(32 << 20).unwrap();
        run(Command::new("mkfs.ext4").args(["-qF", "-b4096"]).arg(&path));
        self.attached.push((serial, path.clone(), read_only));
        path
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) async fn boot(&self) -> Vm {
        let kernel = std::env::var_os("SANDKEEPER_TEST_KERNEL");
        let kernel = Kernel::find(kernel.as_deref().map(Path::new)).unwrap();
        let (socket, console) = (self.path("port"), self.path("console"));
        let _ = fs::remove_file(&socket);
        let qemu = std::env::var_os("SANDKEEPER_TEST_QEMU").unwrap_or("qemu-system-x86_64".into());
        let mut qemu = tokio::process::Command::new(qemu);
        let options = format!(
            "-M microvm -accel tcg -cpu qemu64 -m 128 -nodefaults -no-user-config -display none -no-reboot \
             -serial file:{} -chardev socket,id=port,path={},server=on,wait=off \
             -device virtio-serial-device,max_ports=2 -device virtserialport,chardev=port,name={PORT_NAME} \
             -netdev hubport,id=net,hubid=0 -device virtio-net-device,netdev=net",
            console.display(),
            socket.display(),
        );
        qemu.args(options.split(' ')).arg("-kernel").arg(kernel.path());
        qemu.arg("-initrd").arg(boot::initramfs(&kernel, self.dir.path()).unwrap()).arg("-append");
        qemu.arg(format!(
            "{KERNEL_ARGUMENTS} console=ttyS0 panic=-1 reboot=t tsc_early_khz={}",
            counter_khz()
        ));
        for (serial, path, read_only) in &self.attached {
            let (path, read_only) = (path.display(), if *read_only { "on" } else { "off" });
            qemu.args([
                "-drive",
                &format!("if=none,id={serial},format=raw,readonly={read_only},file={path}"),
            ]);
            qemu.args(["-device", &format!("virtio-blk-device,drive={serial},serial={serial}")]);
        }
        let qemu = qemu.stdin(Stdio::null()).kill_on_drop(true).spawn().unwrap();
        let console = Console(console);
        let (session, output) = connect(&socket).await;
        Vm { qemu, socket, session, output, _console: console }
    }
}

fn counter_khz() -> u128 {
    let (start, first) = (Instant::now(), sandkeeper_ioctls::timestamp_counter());
    std::thread::sleep(Duration::from_millis(50));
    u128::from(sandkeeper_ioctls::timestamp_counter() - first) * 1000 / start.elapsed().as_micros()
}

async fn connect(socket: &Path) -> (Session, BufReader<Stream>) {
    let port = eventually("QEMU listens", async || UnixStream::connect(socket).await.ok()).await;
    let session = Session::connect(port).await.unwrap();
    let output = BufReader::new(session.output().await.unwrap());
    (session, output)
}

/// Prints the guest's console, which the test harness shows after a failure.
struct Console(PathBuf);

impl Drop for Console {
    fn drop(&mut self) {
        println!("{}", fs::read_to_string(&self.0).unwrap_or_default());
    }
}

pub(super) struct Vm {
    qemu: tokio::process::Child,
    socket: PathBuf,
    pub(super) session: Session,
    output: BufReader<Stream>,
    _console: Console,
}

impl Vm {
    pub(super) async fn request(&self, request: Request) -> Reply {
        self.session.request(request).await.unwrap()
    }

    pub(super) async fn start(&self, spec: &Spec) -> Reply {
        self.request(Request::Start { spec: Box::new(spec.clone()), time: SystemTime::now() }).await
    }

    /// Replaces the session, as a restore does.
    pub(super) async fn reconnect(self) -> Self {
        drop((self.session, self.output));
        let (session, output) = connect(&self.socket).await;
        Self { session, output, ..self }
    }

    /// The next line of the workload's output, with its newline.
    pub(super) async fn line(&mut self) -> String {
        let mut line = String::new();
        self.output.read_line(&mut line).await.unwrap();
        line
    }

    /// Runs a script as a task, and returns its output.
    pub(super) async fn sh(&self, user: &str, script: &str) -> String {
        let (ours, theirs) = tokio::io::duplex(1 << 16);
        tokio::spawn(self.session.task().await.unwrap().relay(theirs));
        sh(ours, user, script).await
    }

    pub(super) async fn power_off(mut self) {
        assert!(self.session.request(Request::PowerOff).await.is_err());
        assert!(self.qemu.wait().await.unwrap().success());
    }
}

/// Runs a script on a connection to the supervisor, and returns its output.
pub(crate) async fn sh(mut task: impl AsyncRead + AsyncWrite + Unpin, user: &str, script: &str) -> String {
    let command = vec!["sh".to_owned(), "-c".to_owned(), format!("exec 2>&1; {script}")];
    let command = v1::ExecCommand { command, user: user.to_owned(), ..Default::default() };
    let mut bytes = Vec::new();
    frame::encode(&v1::ExecTask::from(Task::Command(command)), &mut bytes);
    task.write_all(&std::mem::take(&mut bytes)).await.unwrap();
    task.read_to_end(&mut bytes).await.unwrap();
    let (mut frames, mut text) = (&bytes[..], String::new());
    while let Some(v1::TunnelUp { output, failure, .. }) = frame::read(&mut frames).unwrap() {
        assert_eq!(failure, None);
        if let Some(Output::Stdout(bytes)) = output.and_then(|output| output.output) {
            text += str::from_utf8(&bytes).unwrap();
        }
    }
    text
}
