//! The clients of `docs/guides/grpc.md`, as the guide generates and runs them.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use cluster_tests::scripts::{image_cache, printed_path, python, repository, run, script};
use cluster_tests::{Cluster, ClusterOptions, Security, command_of, eventually};
use sandkeeper_client::v1;

use crate::gateway::harness::Scripts;

const KILLS: usize = 10;
const CREATES_PER_KILL: usize = 100;

/// The fenced blocks under a heading of the guide: how to install, how to generate, the program, and how to run it.
fn blocks(heading: &str) -> Vec<String> {
    let guide = fs::read_to_string(repository().join("docs/guides/grpc.md")).unwrap();
    let section = guide.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    section
        .split("```")
        .skip(1)
        .step_by(2)
        .map(|block| block.split_once('\n').unwrap().1.to_owned())
        .collect()
}

/// Creates `directory` with the guide's program, and a copy of `proto/`.
fn prepare(directory: &Path, file: &str, program: &str) {
    fs::create_dir_all(directory.join("proto")).unwrap();
    run(Command::new("cp").arg("-r").arg(repository().join("proto/sandkeeper")).arg(directory.join("proto")));
    fs::write(directory.join(file), program).unwrap();
}

fn shell(directory: &Path, commands: &str) -> Command {
    let mut command = command_of(Path::new("bash"));
    command.args(["-ec", commands]).current_dir(directory);
    command
}

async fn start() -> Cluster {
    let agent_flags = vec!["--runtime=simulated".to_owned()];
    let options = ClusterOptions { agents: 1, slots: 4_096, agent_flags, ..Default::default() };
    Cluster::start_with(ClusterOptions { security: Security::Secured, ..options }).await
}

/// Gives the client names in rounds, and kills the leader in the middle of each.
async fn create_through_kills(mut cluster: Cluster, mut client: Command) {
    let servers: Vec<_> = cluster.nodes.iter().map(|node| node.api.as_str()).collect();
    let output = cluster.folder().join("client.out");
    client
        .env("SANDKEEPER_SERVERS", servers.join(","))
        .env("SANDKEEPER_CA_FILE", cluster.ca_file())
        .env("SANDKEEPER_TOKEN", cluster.create_token("client", v1::Role::User, "default").await)
        .env("no_proxy", "*")
        .env("no_grpc_proxy", "*");
    let mut client = client.stdin(Stdio::piped()).stdout(fs::File::create(&output).unwrap()).spawn().unwrap();
    let mut names = client.stdin.take().unwrap();
    let ids = || fs::read_to_string(&output).unwrap().lines().map(str::to_owned).collect::<Vec<_>>();
    let mut wait_for = async |count: usize| {
        eventually(&format!("the client has printed {count} IDs"), || {
            assert!(client.try_wait().unwrap().is_none(), "the client has exited; see its error above");
            std::future::ready(ids().len() >= count)
        })
        .await;
    };
    for round in 0..KILLS {
        let leader = cluster.wait_leader().await;
        let first = round * CREATES_PER_KILL;
        (first..first + CREATES_PER_KILL).for_each(|number| writeln!(names, "s{number}").unwrap());
        wait_for(first + 5).await;
        cluster.kill_node(leader);
        wait_for(first + CREATES_PER_KILL).await;
        cluster.start_node(leader);
        cluster.wait_identical().await;
    }
    drop(names);
    assert!(client.wait().unwrap().success());
    let listed = cluster.client().list_all(v1::ListSandboxesRequest::default()).await.unwrap().sandboxes;
    assert_eq!(listed.len(), KILLS * CREATES_PER_KILL);
    let listed: BTreeSet<_> = listed.into_iter().map(|sandbox| sandbox.sandbox_id).collect();
    assert_eq!(listed, ids().into_iter().collect());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with the pinned packages"]
async fn the_python_client_creates_through_kills_of_the_leader() {
    let [_install, generate, program, start_client] = &blocks("Python")[..] else { panic!("four blocks") };
    let cluster = start().await;
    let directory = cluster.folder().join("client");
    prepare(&directory, "create.py", program);
    let with_python = |commands: &str| commands.replace("python3 ", &format!("{} ", python().display()));
    run(&mut shell(&directory, &with_python(generate)));
    create_through_kills(cluster, shell(&directory, &with_python(reading_stdin(start_client)))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Node.js with the pinned packages"]
async fn the_node_client_creates_through_kills_of_the_leader() {
    let [_install, program, start_client] = &blocks("Node.js")[..] else { panic!("three blocks") };
    let cluster = start().await;
    let directory = cluster.folder().join("client");
    prepare(&directory, "create.mjs", program);
    std::os::unix::fs::symlink(Scripts::root().join("node_modules"), directory.join("node_modules")).unwrap();
    create_through_kills(cluster, shell(&directory, reading_stdin(start_client))).await;
}

/// Go and its libraries are Debian's, and are found through GOPATH instead of a module proxy.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root and debootstrap"]
async fn the_go_client_creates_through_kills_of_the_leader() {
    let [_install, generate, program, _start] = &blocks("Go")[..] else { panic!("four blocks") };
    let packages = ["golang-go", "golang-google-grpc-dev", "protoc-gen-go", "protoc-gen-go-grpc"];
    let root = printed_path(
        script("cluster-tests/fixtures/debian/root.sh").arg(image_cache()).arg("trixie").args(packages),
    );
    let cache = image_cache().join("go-build");
    fs::create_dir_all(&cache).unwrap();
    let gopath = tempfile::tempdir().unwrap();
    let directory = gopath.path().join("src/example");
    prepare(&directory, "main.go", program);
    let build =
        format!("cd /mnt/src/example\n{generate}\ntest -z \"$(gofmt -l main.go)\"\ngo build -o create");
    let in_root =
        "mount --bind \"$1\" \"$0/mnt\"; mount --bind \"$2\" \"$0/tmp\"; mount --rbind /dev \"$0/dev\"
                   mount -t proc proc \"$0/proc\"; chroot \"$0\" bash -ec \"$3\"";
    run(Command::new("unshare")
        .args(["--mount", "bash", "-ec", in_root])
        .args([&root, gopath.path(), &cache])
        .arg(build)
        .envs([("GO111MODULE", "off"), ("GOPATH", "/mnt:/usr/share/gocode"), ("GOCACHE", "/tmp/cache")])
        .envs([("CGO_ENABLED", "0"), ("TMPDIR", "/tmp"), ("GOFLAGS", "")]));
    create_through_kills(start().await, command_of(&directory.join("create"))).await;
}

/// The guide's command without the `echo` that feeds it.
fn reading_stdin(command: &str) -> &str {
    command.split_once("| ").unwrap().1
}
