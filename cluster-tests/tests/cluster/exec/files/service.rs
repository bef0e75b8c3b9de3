//! `FileService` and `sandkeeper files`, and the owners of files in a container.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::process::Stdio;

use cluster_tests::{Cluster, ClusterOptions, Ended, LONG, binary, command_of, eventually, shell};
use sandkeeper_client::v1::write_file_request::Message;
use sandkeeper_client::{Code, v1};
use serde_json::{Value, json};
use test_containerd::{Archive, BUSYBOX, Containerd};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::time::timeout;

use crate::exec::{run, sandbox};

/// Runs commands against a cluster. In a command line, a tab stands for a space within a word.
struct Cli<'a>(&'a Cluster);

impl Cli<'_> {
    fn command(&self, line: &str) -> Command {
        let mut command = Command::from(command_of(binary()));
        command.args(["--servers", &self.0.nodes[0].api]);
        command.args(line.split(' ').map(|word| word.replace('\t', " "))).kill_on_drop(true);
        command
    }

    async fn with_input(&self, line: &str, input: &[u8]) -> Vec<u8> {
        let (ended, stdout) = run(self.command(line), input).await;
        assert_eq!(ended.code, Some(0), "{line}: {}", ended.stderr);
        stdout
    }

    async fn ok(&self, line: &str) -> String {
        String::from_utf8(self.with_input(line, b"").await).unwrap()
    }

    async fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json")).await).unwrap()
    }

    async fn fails(&self, line: &str, code: i32, message: &str) {
        let (Ended { code: found, stderr, .. }, _) = run(self.command(line), b"").await;
        assert!(found == Some(code) && stderr.contains(message), "{line}: {found:?}: {stderr}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn files_are_read_changed_and_watched() {
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, ..ClusterOptions::default() }).await;
    sandbox(&cluster, "web").await;
    let cli = Cli(&cluster);
    cli.ok("files mkdir web:site --mode 750").await;
    let mut watch = cli.command("files watch -r web:site -o json");
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(watch.stderr.take().unwrap()).lines();
    assert_eq!(timeout(LONG, notes.next_line()).await.unwrap().unwrap().unwrap(), "Watching web:site");

    let data: Vec<u8> = (0..3_000_000u32).map(|index| (index.wrapping_mul(index) >> 11) as u8).collect();
    cli.with_input("files write -p web:site/a/data --mode 600", &data).await;
    assert!(cli.with_input("files cat web:site/a/data", b"").await == data);
    assert_eq!(
        cli.with_input("files read web:site/a/data --offset 9999 --length 3", b"").await,
        data[9999..10_002]
    );
    let file = cli.json("files mv web:site/a/data web:site").await["file"].take();
    assert_eq!(
        [&file["name"], &file["mode"], &file["size_bytes"]],
        [&json!("data"), &json!(0o600), &json!("3000000")]
    );
    let path = std::path::PathBuf::from(file["path"].as_str().unwrap());
    assert!(cli.ok("files stat web:site").await.contains("0750 (drwxr-x---)"));
    assert_eq!(cli.ok("files ls web:site").await.lines().count(), 3);

    // The Rust client writes through RunTask, so WriteFile is called directly.
    let target = |path: &str| {
        let sandbox = Some(v1::SandboxRef { name: "web".into(), ..Default::default() });
        Some(v1::FileRef { sandbox, path: path.into(), ..Default::default() })
    };
    let open = |path, mode| Message::Open(v1::OpenWrite { file: target(path), mode, ..Default::default() });
    let (text, commit) = (|| Message::Data("text".into()), || Message::Commit(v1::CommitWrite {}));
    let write = async |messages: Vec<Message>| {
        let requests = messages.into_iter().map(|message| v1::WriteFileRequest { message: Some(message) });
        cluster.raw(0).files().write_file(futures::stream::iter(requests)).await
    };
    for (messages, code) in [
        (vec![open("site/data", None), text()], Code::InvalidArgument),
        (vec![open("site/data", None), text(), open("other", None), commit()], Code::InvalidArgument),
        (vec![text(), commit()], Code::InvalidArgument),
        (vec![open("site/data", Some(0o10_000)), commit()], Code::InvalidArgument),
        (vec![open("", None), commit()], Code::InvalidArgument),
        (vec![open("a\0b", None), commit()], Code::InvalidArgument),
        (vec![open("no/such", None), text(), commit()], Code::NotFound),
    ] {
        assert_eq!(write(messages.clone()).await.unwrap_err().code(), code, "{messages:?}");
    }
    let abandoned = v1::OpenWrite { file: target("site/data"), ..Default::default() };
    let mut writer = cluster.client().write_file(abandoned).await.unwrap();
    writer.write(data[1..].to_vec().into()).await.unwrap();
    drop(writer);
    eventually("no temporary file is left", || async {
        let count = fs::read_dir(path.parent().unwrap()).unwrap().count();
        if count == 2 { Ok(()) } else { Err(format!("{count} entries")) }
    })
    .await;
    assert!(fs::read(&path).unwrap() == data, "a write without a commit changes nothing");
    let written = write(vec![open("site/data", None), text(), text(), commit()]).await.unwrap().into_inner();
    assert_eq!(written.file.map(|file| (file.size_bytes, file.mode)), Some((8, 0o600)));

    for (line, code, message) in [
        ("files read web:missing", 1, "no such file"),
        ("files read web:site", 1, "is a directory"),
        ("files list nobody:", 1, "SANDBOX_NOT_FOUND"),
        ("files list web: --user nobody", 1, "only containers"),
        ("files mkdir web:site", 1, "file exists"),
        ("files rm web:site", 1, "not empty"),
        ("files rm -r web:site/..", 1, "must end with a name"),
        ("files write web:site/data /no/such", 1, "cannot read /no/such"),
        ("files write web:site/data --mode 999", 2, "octal"),
        ("files mv web:site db:site", 2, "two sandboxes"),
        ("files stat site", 2, "web:/etc/hosts"),
    ] {
        cli.fails(line, code, message).await;
    }
    assert_eq!(fs::read(&path).unwrap(), b"texttext");
    for _ in 0..2 {
        cli.ok("files rm -rf web:site").await;
    }

    let watched = timeout(LONG, watch.wait_with_output()).await.unwrap().unwrap();
    assert!(watched.status.success(), "the watch ends with its directory");
    let events: Vec<Value> =
        serde_json::Deserializer::from_slice(&watched.stdout).into_iter().map(Result::unwrap).collect();
    let of_file = events.iter().filter(|event| event["path"] == file["path"]);
    let mut types: Vec<_> = of_file.map(|event| event["type"].as_str().unwrap()).collect();
    types.dedup();
    assert_eq!(types, ["FILE_EVENT_TYPE_CREATED", "FILE_EVENT_TYPE_REMOVED"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and containerd"]
async fn files_in_a_container_keep_their_owners_and_stay_inside() {
    let containerd = Containerd::new();
    let image =
        Archive::busybox().with_config(json!({"Env": ["PATH=/bin"], "User": "app", "WorkingDir": "/tmp"}));
    containerd.import(&image.write(&containerd.folder().join("image.tar")));
    let address = containerd.address().display().to_string();
    let agent_flags =
        ["--runtime", "containerd", "--containerd-address", &address].map(str::to_owned).to_vec();
    let cluster =
        Cluster::start_with(ClusterOptions { nodes: 1, agents: 1, agent_flags, ..ClusterOptions::default() })
            .await;
    let create = v1::CreateSandboxRequest { image: BUSYBOX.to_owned(), ..shell("web", "exec sleep 600") };
    let id = cluster.client().create(create).await.unwrap().sandbox.unwrap().sandbox_id;
    cluster.wait_phase(&id, v1::Phase::Running).await;
    let cli = Cli(&cluster);
    let as_root = async |script: &str| {
        cli.ok(&format!("exec web --user root -- sh -c {}", script.replace(' ', "\t"))).await
    };

    let local = tempfile::tempdir().unwrap();
    let here = local.path().display();
    let tool = local.path().join("lib/tool");
    fs::create_dir(local.path().join("lib")).unwrap();
    fs::write(&tool, "from the host\n").unwrap();
    chown(&tool, Some(7), Some(8)).unwrap();
    fs::set_permissions(&tool, fs::Permissions::from_mode(0o4750)).unwrap();
    as_root(&format!("mkdir -p /opt/lib && ln -s opt/lib /lib && ln -s {here}/lib /tmp/out")).await;
    cli.ok(&format!("cp {here}/. web:/")).await;
    cli.ok(&format!("cp --user root {here}/lib web:by-root")).await;
    cli.ok(&format!("cp --archive {here}/lib web:kept")).await;
    let owners = as_root("stat -c %u:%g:%a /opt/lib /opt/lib/tool by-root/tool kept/tool").await;
    assert_eq!(owners, "0:0:755\n1000:1000:750\n0:0:750\n7:8:4750\n");
    cli.ok(&format!("cp -a web:kept/tool {here}/back")).await;
    let back = fs::metadata(local.path().join("back")).unwrap();
    assert_eq!((back.uid(), back.gid(), back.mode() & 0o7777), (7, 8, 0o750));
    cli.fails(&format!("cp --user app web:kept {here}/denied"), 1, "Permission denied").await;
    assert!(!local.path().join("denied").exists());

    // Replaced for another owner, overwritten in a directory that is not writable, and overwritten as a mount point.
    as_root("touch /etc/shared /tmp/shared && chmod 666 /etc/shared /tmp/shared").await;
    for (target, owner) in
        [("/lib/tool -u root", 1000), ("/etc/shared", 0), ("shared", 0), ("/etc/hosts -u root", 0)]
    {
        let written = cli.with_input(&format!("files write web:{target} -o json"), b"x").await;
        assert_eq!(serde_json::from_slice::<Value>(&written).unwrap()["file"]["uid"], owner, "{target}");
    }
    assert_eq!(as_root("cat /lib/tool /etc/shared shared /etc/hosts").await, "xxxx");
    cli.ok(&format!("cp {here}/back web:/etc/hosts")).await;
    assert_eq!(cli.ok("files read web:/etc/hosts").await, "from the host\n");
    assert_eq!(as_root("find /etc /opt /tmp -name '.sandkeeper-tmp*'").await, "");

    cli.ok("exec web -- ln -s /etc trap").await;
    cli.fails(&format!("cp {here}/back web:trap/passwd"), 1, "does not own its target").await;
    cli.fails("files write web:/etc/passwd", 1, "permission denied").await;
    cli.fails("files rm -f web:missing --user nobody", 1, "was not found").await;
    for path in
        ["out/tool".to_owned(), format!("/../..{here}/lib/tool"), format!("/proc/1/root{here}/lib/tool")]
    {
        cli.fails(&format!("files read web:{path} -u root"), 1, "cannot read").await;
        cli.fails(&format!("files write web:{path} -u root"), 1, "cannot write").await;
    }
    assert_eq!(fs::read(&tool).unwrap(), b"from the host\n");
    cluster.terminate_all().await;
}
