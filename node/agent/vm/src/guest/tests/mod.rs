//! The guest in real VMs. A boot is slow, so each checks many things.

pub(crate) mod harness;

use std::fs::{self, File};
use std::process::Command;
use std::time::{Duration, SystemTime};

use sandkeeper_supervisor::trust::Trust;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use self::harness::{Disks, run};
use crate::protocol::{Identity, Network, ROOT_DISK, Reply, Request, Spec, Volume};

const DEADLINE: Duration = Duration::from_secs(240);

fn identity(number: u8) -> Identity {
    let name = format!("box{number}");
    Identity {
        envs: [("PATH", "/bin"), ("NAME", &name)].map(|(name, value)| (name.into(), value.into())).into(),
        hosts: format!("127.0.1.1 {name}\n"),
        resolv_conf: format!("nameserver 10.{number}.0.1\n"),
        hostname: name,
        network: Some(Network {
            mac: [2, 0, 0, 0, 0, number],
            address: [10, number, 0, 2].into(),
            gateway: [10, number, 0, 1].into(),
            routes: vec!["0.0.0.0/0".parse().unwrap()],
        }),
        trust: Some(Trust {
            authority: format!("-----BEGIN CERTIFICATE-----\nproxy{number}\n-----END CERTIFICATE-----"),
            variables: vec!["SSL_CERT_FILE".into()],
            ..Trust::default()
        }),
    }
}

const SHOW_IDENTITY: &str = "echo $NAME $HOME $(hostname) $(cat /etc/hostname /etc/hosts /etc/resolv.conf \
    /sys/class/net/eth0/address) $(ip -4 -o address show eth0 | awk '{print $4}') $(ip route | grep -o 'via [^ ]*') \
    $(grep proxy $SSL_CERT_FILE)";

fn shown(n: u8) -> String {
    format!(
        "box{n} /home/app box{n} box{n} 127.0.1.1 box{n} nameserver 10.{n}.0.1 02:00:00:00:00:0{n} 10.{n}.0.2/32 \
         via 10.{n}.0.1 proxy{n}\n"
    )
}

fn spec(script: &str) -> Spec {
    Spec {
        command: ["sh", "-c", script].map(Into::into).into(),
        working_dir: "/srv/new".into(),
        user: "app".into(),
        identity: identity(1),
        ..Spec::default()
    }
}

fn volume(serial: &str, path: &str, read_only: bool) -> Volume {
    Volume { serial: serial.into(), path: path.into(), read_only, home: false }
}

#[tokio::test]
#[ignore = "needs QEMU, a kernel, busybox-static and erofs-utils"]
async fn a_guest_runs_a_sandbox_takes_a_new_identity_and_keeps_its_disks() {
    let test = async {
        let mut disks = Disks::new();
        let home = disks.add("home", false);
        disks.add("shared", true);
        let volumes = vec![volume("shared", "/home/app/shared", true), volume("home", "/home/app", false)];
        first_boot(&disks, volumes.clone()).await;
        for disk in [&home, &disks.path(ROOT_DISK)] {
            run(Command::new("e2fsck").arg("-fn").arg(disk));
            let needs_recovery = fs::read(disk).unwrap()[1024 + 0x60] & 4 != 0;
            assert!(!needs_recovery, "{} was not unmounted", disk.display());
        }
        File::options().write(true).open(home).unwrap().set_len(256 << 20).unwrap();
        second_boot(&disks, volumes).await;
    };
    tokio::time::timeout(DEADLINE, Box::pin(test)).await.unwrap();
}

async fn first_boot(disks: &Disks, volumes: Vec<Volume>) {
    let mut vm = disks.boot().await;
    let script =
        "trap 'echo bye; exit 7' QUIT; nc -ll -p 80 -e cat & echo $(id -u) $PPID $PWD $(ulimit -n) >&2; wait";
    let spec = Spec { volumes, stop_signal: Some(3), open_files: Some(2000), ..spec(script) };
    assert_eq!(vm.start(&spec).await, Reply::Done);
    assert_eq!(vm.line().await, "1000 1 /srv/new 2000\n");
    assert_eq!(vm.sh("", SHOW_IDENTITY).await, shown(1));
    assert_eq!(vm.sh("", "echo home > ~/file; grep NoNewPrivs /proc/self/status").await, "NoNewPrivs:\t1\n");
    let written =
        vm.sh("root", "echo root > /file; sed -i s/1/2/ /etc/hosts; touch /home/app/shared/file").await;
    assert_eq!(written, "touch: /home/app/shared/file: Read-only file system\n");

    assert_eq!(vm.session.tcp(81).await.unwrap_err().kind(), std::io::ErrorKind::ConnectionRefused);
    let (mut socket, theirs) = tokio::io::duplex(1 << 20);
    let tunnel = loop {
        if let Ok(tunnel) = vm.session.tcp(80).await {
            break tunnel;
        }
    };
    tokio::spawn(tunnel.relay(theirs));
    let (sent, mut echoed) = (vec![7; 1 << 20], Vec::new());
    socket.write_all(&sent).await.and(socket.shutdown().await).unwrap();
    socket.read_to_end(&mut echoed).await.unwrap();
    assert!(echoed == sent, "{} bytes came back", echoed.len());

    assert_eq!(vm.sh("", "tail /dev/zero; echo $?").await.lines().last(), Some("137"));

    assert_eq!(vm.request(Request::Freeze).await, Reply::Frozen { output_bytes: 21 });
    let mut vm = vm.reconnect().await;
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(4_000_000_000);
    let resume = async {
        assert_eq!(vm.request(Request::Sync).await, Reply::Done);
        vm.request(Request::Resume { time, identity: Some(Box::new(identity(2))) }).await
    };
    // The task arrives first, and must not run before the guest has its new identity.
    assert_eq!(tokio::join!(vm.sh("", SHOW_IDENTITY), resume), (shown(2), Reply::Done));
    assert_eq!(vm.sh("", "date +%Y").await, "2096\n");

    assert_eq!(vm.request(Request::Signal(15)).await, Reply::Done);
    assert_eq!(vm.request(Request::Wait).await, Reply::Exited { code: 7, out_of_memory: false });
    assert_eq!([vm.line().await, vm.line().await], ["bye\n", ""]);
    vm.power_off().await;
}

async fn second_boot(disks: &Disks, volumes: Vec<Volume>) {
    let mut vm = disks.boot().await;
    let script = "trap 'exec tail /dev/zero' TERM; echo $$ $(cat /file ~/file); sleep 1000 & wait";
    let scratch_paths = vec!["/cache".into()];
    let spec = Spec { volumes, scratch_paths, no_init: true, read_only_root: true, ..spec(script) };
    assert_eq!(vm.start(&spec).await, Reply::Done);
    assert_eq!(vm.line().await, "1 root home\n");
    assert_eq!(vm.sh("root", "touch /cache/file /file").await, "touch: /file: Read-only file system\n");
    let kibibytes = vm.sh("", "df -k ~ | awk 'END {print $2}'").await;
    assert!(kibibytes.trim().parse::<u32>().unwrap() > 200 << 10, "{kibibytes}");

    let identity = Some(Box::new(identity(2)));
    assert_eq!(vm.request(Request::Resume { time: SystemTime::now(), identity }).await, Reply::Done);
    assert_eq!(vm.sh("", SHOW_IDENTITY).await, shown(2));

    assert_eq!(vm.request(Request::Signal(15)).await, Reply::Done);
    assert_eq!(vm.request(Request::Wait).await, Reply::Exited { code: 137, out_of_memory: true });
    vm.power_off().await;
}

#[tokio::test]
#[ignore = "needs QEMU, a kernel, busybox-static and erofs-utils"]
async fn a_disk_without_a_file_system_fails_the_start() {
    let test = async {
        let mut disks = Disks::new();
        fs::write(disks.add("damaged", false), vec![1; 1 << 20]).unwrap();
        let vm = disks.boot().await;
        let reply =
            vm.start(&Spec { volumes: vec![volume("damaged", "/data", false)], ..spec("true") }).await;
        let Reply::Failed(failure) = reply else { panic!("{reply:?}") };
        assert!(failure.reason.starts_with("cannot mount the disk for /data: "), "{failure}");
        vm.power_off().await;
    };
    tokio::time::timeout(DEADLINE, Box::pin(test)).await.unwrap();
}
