//! Exit codes, output formats, and what goes to standard output and standard error.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::process::{Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::fleet_service_server::{FleetService, FleetServiceServer};
use test_ports::Ports;
use test_wait::LONG;
use test_wait::blocking::{eventually, try_for};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::support::{command, text};

fn run(args: &[&str]) -> Output {
    command(args).output().expect("the binary can be run")
}

fn code(output: &Output) -> i32 {
    output.status.code().expect("it ended by itself")
}

/// A mock control node that reports a capacity and no agents.
struct Fleet;

type Answered<T> = Result<Response<T>, Status>;

#[tonic::async_trait]
impl FleetService for Fleet {
    async fn get_capacity(&self, _: Request<v1::GetCapacityRequest>) -> Answered<v1::GetCapacityResponse> {
        let capacity = |slots| {
            Some(v1::Capacity { slots, cpu_millis: slots * 500, memory_bytes: slots << 30, disk_bytes: 0 })
        };
        Ok(Response::new(v1::GetCapacityResponse {
            lost_agents: None,
            header: Some(v1::ResponseHeader { node: "node-1".into(), revision: 7, linearizable: true }),
            total: capacity(8),
            allocated: capacity(3),
            free: capacity(5),
            agents: Vec::new(),
            revision: 7,
            history_digest: "00aa".into(),
            state_digest: "00bb".into(),
            sandboxes: 3,
            pending: 0,
            more_agents: 0,
        }))
    }

    async fn get_agent(&self, request: Request<v1::GetAgentRequest>) -> Answered<v1::GetAgentResponse> {
        let id = request.into_inner().agent_id;
        let details = ErrorDetails::with_error_info("AGENT_UNKNOWN", "sandkeeper", HashMap::new());
        Err(Status::with_error_details(Code::NotFound, format!("there is no agent {id}"), details))
    }

    async fn list_agents(&self, _: Request<v1::ListAgentsRequest>) -> Answered<v1::ListAgentsResponse> {
        Ok(Response::new(v1::ListAgentsResponse::default()))
    }

    async fn cordon_agent(&self, _: Request<v1::CordonAgentRequest>) -> Answered<v1::CordonAgentResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn uncordon_agent(
        &self,
        _: Request<v1::UncordonAgentRequest>,
    ) -> Answered<v1::UncordonAgentResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn drain_agent(&self, _: Request<v1::DrainAgentRequest>) -> Answered<v1::DrainAgentResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn recover_agent(&self, _: Request<v1::RecoverAgentRequest>) -> Answered<v1::RecoverAgentResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn remove_agent(&self, _: Request<v1::RemoveAgentRequest>) -> Answered<v1::RemoveAgentResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn list_unknown(&self, _: Request<v1::ListUnknownRequest>) -> Answered<v1::ListUnknownResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn adopt_sandboxes(
        &self,
        _: Request<v1::AdoptSandboxesRequest>,
    ) -> Answered<v1::AdoptSandboxesResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }

    async fn rehome_agents(&self, _: Request<v1::RehomeAgentsRequest>) -> Answered<v1::RehomeAgentsResponse> {
        Err(Status::unimplemented("no test asks for it"))
    }
}

/// Serves [`Fleet`] while the test runs, and returns its address.
async fn fleet() -> String {
    let listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], 0))).await.expect("a free port");
    let address = listener.local_addr().expect("a bound socket has an address").to_string();
    let server = Server::builder().add_service(FleetServiceServer::new(Fleet));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    address
}

/// Runs the binary against [`Fleet`].
async fn run_with_fleet(args: &[&str]) -> Output {
    let address = fleet().await;
    let args: Vec<String> =
        args.iter().map(ToString::to_string).chain(["--servers".into(), address]).collect();
    let run = move || run(&args.iter().map(String::as_str).collect::<Vec<_>>());
    tokio::task::spawn_blocking(run).await.expect("the binary can be run")
}

#[test]
fn help_and_version_go_to_stdout() {
    let help = run(&["--help"]);
    assert_eq!(code(&help), 0);
    assert!(text(&help.stdout).contains("sandkeeper dev"));
    assert!(text(&run(&["--version"]).stdout).starts_with("sandkeeper 0."));
}

#[test]
fn the_short_help_is_a_summary_of_the_long_one() {
    let printed = |line: &str| {
        let output = run(&line.split(' ').collect::<Vec<_>>());
        assert_eq!(code(&output), 0, "{line}");
        text(&output.stdout)
    };
    for line in
        ["-h", "run -h", "run -ith", "-n a template create b --image c -h", "templates ls -h", "dev -h"]
    {
        let summary = printed(line);
        assert!(summary.lines().count() <= 40 && summary.contains(" --help` for "), "{line}: {summary}");
    }
    assert!(printed("-n a template create b -h").contains("Usage: sandkeeper template create"));
    assert!(printed("run -h").contains("--image") && !printed("run -h").contains("--ready-period"));
    for line in ["run --help", "help run", "run --help -- ls -h"] {
        assert!(printed(line).contains("--ready-period"), "{line}");
    }
    let incomplete = run(&["volume"]);
    assert!(code(&incomplete) == 2 && text(&incomplete.stderr).contains("`sandkeeper volume --help`"));
}

#[test]
fn version_needs_no_cluster() {
    let ports = Ports::take(1);
    let version = run(&["version", "--servers", &ports.addresses()[0]]);
    assert_eq!((code(&version), &version.stdout), (0, &run(&["--version"]).stdout));
    assert!(text(&version.stderr).contains("The server's version is unknown"));
}

#[test]
fn a_token_appears_in_neither_help_nor_errors() {
    const SECRET: &str = "skt_not-a-real-secret";
    for (args, expected) in [
        (&["--help"][..], 0),
        (&["list", "--help"], 0),
        (&["list", "--token", &format!("{SECRET} x")], 2),
        (&["list", "--token", SECRET, "--token-file", "/dev/null"], 2),
        (&["list", "--token-file", SECRET], 2),
        (&["list", "--token-file", "/dev/null"], 2),
        (&["list", "--ca-file", "/dev/null"], 2),
        (&["list", "--cert-file", "/dev/null"], 2),
        (&["token", "revoke", SECRET], 2),
        (&["cluster", "secure", "--keep-token", SECRET], 2),
    ] {
        // None of these connects. The address is reserved, so that a regression cannot reach another process.
        let ports = Ports::take(1);
        let mut command = command(args);
        command.env("SANDKEEPER_TOKEN", SECRET).env("SANDKEEPER_SERVERS", &ports.addresses()[0]);
        let output = command.output().expect("the binary can be run");
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert_eq!(code(&output), expected, "{args:?}: {printed}");
        assert!(!printed.contains(SECRET), "{args:?}: {printed}");
    }
}

#[test]
fn a_usage_error_exits_with_2() {
    for args in [
        &["frobnicate"][..],
        &["get"],
        &["create", "web", "--cpu", "much"],
        &["create", "web", "--capacity-timeout", "1m"],
        &["update", "web"],
        &["list", "--servers", "nonsense"],
        &["server"],
        &["dev", "--demo", "--nodes", "1"],
    ] {
        let output = run(args);
        assert_eq!(code(&output), 2, "{args:?}: {}", text(&output.stderr));
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{args:?}");
    }
}

#[test]
fn invalid_ratios_and_devices_are_explained_before_any_call() {
    let nobody = Ports::take(1);
    for (line, expected) in [
        ("run --device /dev/kvm", "is a path"),
        ("run --gpus all", "`all` is not a count"),
        ("create web --device nvidia.com/gpu=all", "`all` is not a count"),
        ("template create t --device nvidia.com/gpu=0", "an index"),
        ("template update t --gpus device=1", "is not a count"),
        ("quota set --cpu-overcommit 0.5", "from 1 to 1000"),
        ("dev --memory-overcommit 1001", "from 1 to 1000"),
        ("dev --device-kind gpu", "invalid device kind"),
        ("dev --runtime process --device-kind a.test/gpu", "--device-kind needs --runtime oci"),
    ] {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        let output = command
            .env("SANDKEEPER_SERVERS", &nobody.addresses()[0])
            .output()
            .expect("the binary can be run");
        let message = text(&output.stderr);
        assert!(code(&output) == 2 && message.contains(expected), "{line}: {message}");
    }
}

#[test]
fn an_unreachable_cluster_exits_with_3_and_prints_addresses_and_advice() {
    let nobody = Ports::take(2);
    let addresses = nobody.addresses();
    let output = run(&["list", "--servers", &addresses.join(",")]);
    assert_eq!(code(&output), 3);
    let message = text(&output.stderr);
    for part in [addresses[0].as_str(), &addresses[1], "Connection refused", "--servers", "sandkeeper dev"] {
        assert!(message.contains(part), "{part} is missing in: {message}");
    }
    assert!(output.stdout.is_empty());
}

#[test]
fn servers_come_from_the_environment_too() {
    let nobody = Ports::take(1);
    let address = nobody.socket(0).to_string();
    let output =
        command(&["list"]).env("SANDKEEPER_SERVERS", &address).output().expect("the binary can be run");
    assert_eq!(code(&output), 3);
    assert!(text(&output.stderr).contains(&address));
}

#[test]
fn invalid_settings_exit_with_1_and_name_the_file_and_key() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("server.toml");
    std::fs::write(&path, "listen_ap = '127.0.0.1:1'\n").expect("the file can be written");
    let output = run(&["server", "--config", path.to_str().expect("a path of this test is text")]);
    assert_eq!(code(&output), 1);
    let message = text(&output.stderr);
    assert!(
        message.contains("server.toml") && message.contains("`listen_ap`") && message.contains("listen_api"),
        "{message}"
    );
    let output = run(&["agent", "--data-dir", "d", "--log-level", "a=b=c"]);
    assert_eq!(code(&output), 1, "{}", text(&output.stderr));
    assert!(text(&output.stderr).contains("is not a log filter"));
}

#[test]
fn flags_override_the_environment_and_the_environment_overrides_the_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().join("server.toml");
    std::fs::write(&path, "bootstrap_expect = 3\n").expect("the file can be written");
    let complaint = |args: &[&str], environment: &str| {
        let mut command = command(&[&["server", "--config"], args].concat());
        let output =
            command.env("SANDKEEPER_BOOTSTRAP_EXPECT", environment).output().expect("the binary can be run");
        assert_eq!(code(&output), 2);
        text(&output.stderr)
    };
    let path = path.to_str().expect("a path of this test is text");
    // 0 is rejected from any source. With a valid value, the next error is the missing data directory.
    assert!(complaint(&[path], "0").contains("bootstrap_expect must be at least 1"));
    assert!(complaint(&[path], "1").contains("`data_dir` is not set"));
    assert!(complaint(&[path, "--bootstrap-expect", "1"], "0").contains("`data_dir` is not set"));
    assert!(
        complaint(&[path, "--bootstrap-expect", "0"], "1").contains("bootstrap_expect must be at least 1")
    );
}

#[tokio::test]
async fn a_refusal_exits_with_1_and_prints_the_reason() {
    let output = run_with_fleet(&["agents", "get", "nobody"]).await;
    assert_eq!(code(&output), 1);
    let message = text(&output.stderr);
    assert!(message.starts_with("error: there is no agent nobody (NOT_FOUND, AGENT_UNKNOWN)\n"), "{message}");
    assert!(output.stdout.is_empty());
}

#[tokio::test]
async fn results_print_as_table_json_and_yaml() {
    let table = run_with_fleet(&["capacity"]).await;
    assert_eq!(code(&table), 0, "{}", text(&table.stderr));
    insta::assert_snapshot!("capacity_table", text(&table.stdout));
    insta::assert_snapshot!("capacity_json", text(&run_with_fleet(&["capacity", "-o", "json"]).await.stdout));
    insta::assert_snapshot!("capacity_yaml", text(&run_with_fleet(&["capacity", "-o", "yaml"]).await.stdout));
}

#[test]
fn a_closed_output_pipe_is_not_an_error() {
    let mut child = command(&["completion", "bash"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary can be run");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("it ends");
    assert_eq!((code(&output), text(&output.stderr).as_str()), (0, ""));
}

/// A control node whose log has no reader loses only its log messages.
#[test]
fn a_server_keeps_running_when_its_log_pipe_is_closed() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ports = Ports::take(3);
    let [api, peer, http] = [0, 1, 2].map(|index| ports.addresses()[index].clone());
    let data_dir = dir.path().to_str().expect("a path of this test is text");
    let parent = std::process::id().to_string();
    let mut args = vec!["server", "--name", "alone", "--data-dir", data_dir, "--bootstrap-expect", "1"];
    args.extend(["--join", &peer, "--listen-api", &api, "--listen-peer", &peer, "--listen-http", &http]);
    args.extend(["--exit-with-parent", &parent]);
    let mut child = command(&args).stderr(Stdio::piped()).spawn().expect("the binary can be run");
    // Close the pipe before the node logs anything.
    drop(child.stderr.take());
    eventually("the node serves", || {
        let asked = run(&["capacity", "--servers", &api]);
        if code(&asked) == 0 { Ok(()) } else { Err(text(&asked.stderr)) }
    });
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGTERM).expect("it runs");
    let _ = try_for(LONG, || child.try_wait().expect("it is this process's child"));
    // If it is still running, it is killed and has no exit code.
    let _ = child.kill();
    assert_eq!(child.wait().expect("it has ended").code(), Some(0), "it ends in order when it is asked to");
}

#[test]
fn completions_include_the_subcommands() {
    for shell in ["bash", "zsh", "fish"] {
        let output = run(&["completion", shell]);
        assert_eq!(code(&output), 0);
        assert!(text(&output.stdout).contains("terminate"), "{shell}");
    }
}

#[test]
fn every_subcommand_has_a_man_page() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let pages = dir.path().join("man1");
    assert_eq!(code(&run(&["man", pages.to_str().expect("a UTF-8 path")])), 0);
    let page = |name: &str| std::fs::read_to_string(pages.join(name)).expect(name).replace("\\-", "-");
    assert!(page("sandkeeper.1").contains("sandkeeper-cluster(1)"));
    assert!(page("sandkeeper-cluster-status.1").contains("sandkeeper cluster status"));
    let server = page("sandkeeper-server.1");
    for expected in ["--data-dir", "SANDKEEPER_DATA_DIR", ".SH EXAMPLES"] {
        assert!(server.contains(expected), "{expected}");
    }
    assert!(!server.contains("--exit-with-parent") && !pages.join("sandkeeper-help.1").exists());

    let output = run(&["man", "/dev/null/man1"]);
    assert_eq!(code(&output), 1);
    assert!(text(&output.stderr).contains("cannot write man pages to /dev/null/man1"));
}

#[test]
fn inspect_exits_with_1_for_an_invalid_data_directory() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path = dir.path().to_str().expect("a path of this test is text");
    let output = run(&["inspect", path]);
    assert_eq!(code(&output), 1);
    let message = text(&output.stderr);
    assert_eq!(
        message,
        format!("error: {path} is not the data directory of a control node: it has no node.toml\n")
    );
    assert!(output.stdout.is_empty());
    let output = run(&["inspect", &format!("{path}/nothing"), "--at", "7"]);
    assert_eq!(code(&output), 1, "{}", text(&output.stderr));
    assert_eq!(std::fs::read_dir(path).expect("it is there").count(), 0, "nothing was made in it");
    assert_eq!(code(&run(&["inspect", path, "--at", "yesterday"])), 2);
}
