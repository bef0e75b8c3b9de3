//! `sandkeeper dev` and `bench --dev`: a local cluster that runs real programs and leaves nothing behind.

use std::fs;
use std::io::{BufRead, BufReader, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use test_ports::Ports;

use crate::support::{command, text};

fn succeed(output: &Output) -> String {
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert!(output.status.success(), "{:?}\n{out}\n{err}", output.status);
    out
}

/// The command lines of all processes that name this directory.
fn processes_naming(dir: &Path) -> Vec<String> {
    let dir = dir.to_str().expect("a path of this test is text");
    let entries = fs::read_dir("/proc").expect("/proc can be read").flatten();
    let lines = entries.filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    lines.map(|line| text(&line).replace('\0', " ")).filter(|line| line.contains(dir)).collect()
}

/// A `dev` that is killed if the test fails; its children detect its exit.
struct Dev(Child);

impl Drop for Dev {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_demo_passes() {
    let output = command(&["dev", "--demo"]).output().expect("the binary can be run");
    let story = succeed(&output);
    assert!(!story.contains('\x1b'), "no colours outside of a terminal");
    assert!(!story.contains("FAILED"), "{story}");
    for part in [" 1. Start 3 control nodes", "8 slots, never 24", "kill -9", "left no processes behind"] {
        assert!(story.contains(part), "{part:?} is missing in:\n{story}");
    }
    assert!(story.lines().last().is_some_and(|line| line.starts_with("All 9 steps passed")), "{story}");
}

#[test]
#[ignore = "needs root and crun"]
fn a_template_without_an_image_does_not_count_as_installed() {
    let (dir, ports) = (tempfile::tempdir().expect("a temporary directory"), Ports::consecutive(10));
    let start = |flags: &[&str]| {
        let base = ports.socket(0).port().to_string();
        let mut dev = command(&["dev", "--nodes=1", "--agents=1", "--base-port", &base]);
        dev.arg("--data-dir").arg(dir.path()).args(flags).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut dev = Dev(dev.spawn().expect("the binary can be run"));
        let output = BufReader::new(dev.0.stdout.as_mut().expect("its output is piped"));
        let is_ready = output.lines().map_while(Result::ok).any(|line| line.starts_with("Ctrl-C"));
        (dev, is_ready)
    };
    let (mut dev, _) = start(&[]);
    let server = ports.socket(0).to_string();
    let mut create = command(&["--servers", &server, "template", "create", "base", "--", ":pause"]);
    succeed(&create.output().expect("the binary can be run"));
    kill(Pid::from_raw(dev.0.id().cast_signed()), Signal::SIGINT).expect("it can be signalled");
    assert!(dev.0.wait().expect("it ends").success());

    let (mut dev, is_ready) = start(&["--install=base"]);
    assert!(!is_ready, "E2B's SDKs would run their commands on the host");
    let error = std::io::read_to_string(dev.0.stderr.take().expect("it is piped")).expect("it is text");
    assert!(error.contains("a template of that name without an image"), "{error}");
}

#[test]
fn a_secured_cluster_works_through_client_env_and_on_a_kept_directory() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let root = dir.path().join("it's; a cluster");
    let (data, client_env) = (root.to_str().expect("a path of this test is text"), root.join("client.env"));
    // The directory keeps its ports. Another test's `dev` could take the default ones between the two runs.
    let ports = Ports::consecutive(30);
    let base = ports.socket(0).port().to_string();
    let secured = |flags: &[&str]| {
        let mut dev =
            command(&[&["dev", "--secure", "--base-port", &base, "--data-dir", data], flags].concat());
        dev.env("SANDKEEPER_TOKEN", "skt_of_another_cluster").env("SANDKEEPER_CA_FILE", "/nonexistent");
        dev
    };
    let story = succeed(&secured(&["--demo"]).output().expect("the binary can be run"));
    assert!(story.contains("All 9 steps passed"), "{story}");
    let first = fs::read_to_string(&client_env).expect("the demo has written it");

    let mut dev = Dev(secured(&[]).stdout(Stdio::piped()).spawn().expect("the binary can be run"));
    let lines =
        BufReader::new(dev.0.stdout.take().expect("its output is piped")).lines().map_while(Result::ok);
    let banner: Vec<_> = lines.take_while(|line| !line.starts_with("Ctrl-C")).collect();
    assert!(banner.first().is_some_and(|line| line.starts_with("Ready in")), "{banner:?}");
    assert_eq!(fs::read_to_string(&client_env).expect("it is kept"), first);
    assert_eq!(fs::metadata(&client_env).expect("it is kept").permissions().mode() & 0o777, 0o600);
    let source =
        banner.iter().find(|line| line.ends_with("client.env'")).expect("the banner says how to source it");
    let shell = |script: &str| {
        let mut shell = Command::new("sh");
        shell.args(["-ec", &format!("{source}\n{script}"), env!("CARGO_BIN_EXE_sandkeeper")]).env_clear();
        shell.output().expect("sh can be run")
    };
    let output = succeed(&shell(r#""$0" whoami; "$0" run --secret-env K=hunter2 -- printenv K"#));
    assert!(output.contains("dev-admin") && output.ends_with("hunter2\n"), "{output}");
    let anonymous = shell(r#"unset SANDKEEPER_TOKEN; "$0" list"#);
    assert!(!anonymous.status.success() && text(&anonymous.stderr).contains("token"), "{anonymous:?}");

    kill(Pid::from_raw(dev.0.id().cast_signed()), Signal::SIGINT).expect("it can be signalled");
    assert!(dev.0.wait().expect("it ends").success());
    assert_eq!(processes_naming(dir.path()), Vec::<String>::new());
}

#[test]
fn ctrl_c_stops_sandboxes_and_processes_and_keeps_an_explicit_data_directory() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().to_str().expect("a path of this test is text");
    let mut dev = command(&["dev", "--nodes", "1", "--agents", "1", "--slots", "2", "--data-dir", data]);
    let mut dev =
        Dev(dev.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary can be run"));
    let mut servers = "127.0.0.1:7600".to_owned();
    let lines = BufReader::new(dev.0.stdout.take().expect("its output is piped")).lines();
    let mut seen = Vec::new();
    for line in lines {
        let line = line.expect("its output is text");
        if let Some(address) = line.trim().strip_prefix("export SANDKEEPER_SERVERS=") {
            address.clone_into(&mut servers);
        }
        seen.push(line);
        if seen.last().is_some_and(|line| line.starts_with("Ctrl-C")) {
            break;
        }
    }
    assert!(seen.last().is_some_and(|line| line.contains("keeps its data")), "{seen:?}");

    let ask = |args: &[&str]| {
        let output =
            command(&[args, &["--servers", &servers]].concat()).output().expect("the binary can be run");
        succeed(&output)
    };
    let marker = format!("{data}/marker");
    ask(&["create", "web", "--servers", &servers, "--", "sh", "-c", &format!("sleep 600; : {marker}")]);
    assert!(ask(&["wait", "web"]).contains("RUNNING"));
    assert!(ask(&["history", "web"]).contains("generation 1 running on"));
    assert!(processes_naming(dir.path()).iter().any(|line| line.contains(&marker)), "the workload runs");

    kill(Pid::from_raw(i32::try_from(dev.0.id()).expect("a process id is an i32")), Signal::SIGINT)
        .expect("it can be signalled");
    let status = dev.0.wait().expect("it ends");
    assert!(status.success(), "{status:?}");
    assert_eq!(processes_naming(dir.path()), Vec::<String>::new());
    for part in ["node-1", "agent-1", "logs/node-1.log", "logs/agent-1.log"] {
        assert!(dir.path().join(part).exists(), "{part} is kept");
    }
}

/// Reads lines until the expected one arrives, and returns all lines read.
fn read_until(lines: &mut impl Iterator<Item = std::io::Result<String>>, wanted: &str) -> Vec<String> {
    let mut seen = Vec::new();
    for line in lines {
        seen.push(line.expect("its output is text"));
        if seen.last().is_some_and(|line| line.contains(wanted)) {
            return seen;
        }
    }
    panic!("{wanted:?} never came: {seen:?}");
}

#[test]
fn the_gateway_keeps_its_token_and_is_left_out_if_its_port_is_taken() {
    let (dir, ports) = (tempfile::tempdir().expect("a temporary directory"), Ports::consecutive(10));
    let data = dir.path().to_str().expect("a path of this test is text");
    let (base, gateway) = (ports.socket(0).port().to_string(), ports.socket(3));
    // Returns the banner and the messages of a run during which `check` is called.
    let run = |check: &dyn Fn()| {
        let line =
            ["dev", "--secure", "--nodes", "1", "--agents", "0", "--base-port", &base, "--data-dir", data];
        let mut dev = command(&line);
        let mut dev =
            Dev(dev.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary can be run"));
        let mut out = BufReader::new(dev.0.stdout.take().expect("its output is piped")).lines();
        let banner = read_until(&mut out, "Ctrl-C").join("\n");
        check();
        kill(Pid::from_raw(dev.0.id().cast_signed()), Signal::SIGINT).expect("it can be signalled");
        assert!(dev.0.wait().expect("it ends").success());
        assert_eq!(processes_naming(dir.path()), Vec::<String>::new());
        let messages = std::io::read_to_string(dev.0.stderr.take().expect("its output is piped"));
        (banner, messages.expect("its output is text"))
    };
    let exports = || fs::read_to_string(dir.path().join("gateway.env")).expect("dev has written it");
    let token_works = || {
        let exports = exports();
        let token =
            exports.lines().find_map(|line| line.strip_prefix("export E2B_API_KEY=")).expect("a token");
        let mut stream = TcpStream::connect(gateway).expect("the gateway listens");
        write!(stream, "GET /v1/agents HTTP/1.0\r\nx-api-key: {token}\r\n\r\n").expect("it reads");
        let response = std::io::read_to_string(stream).expect("it responds");
        assert!(response.starts_with("HTTP/1.0 200"), "{response}");
    };

    let (banner, _) = run(&token_works);
    let first = exports();
    assert!(first.contains(&format!("export E2B_VOLUME_API_URL=http://{gateway}\n")), "{first}");
    assert!(first.lines().all(|line| line.starts_with("export E2B_") && banner.contains(line)), "{banner}");
    run(&token_works);
    assert_eq!(exports(), first);

    let _taken = TcpListener::bind(gateway).expect("the port is this test's");
    let (banner, messages) = run(&|| {});
    assert!(banner.starts_with("Ready in") && !banner.contains("E2B_"), "{banner}");
    assert!(
        messages.contains(&format!("without a gateway: its port {} is in use", gateway.port())),
        "{messages}"
    );
}

#[test]
fn a_restart_changes_only_the_ratios_that_it_is_given() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ports = Ports::consecutive(10);
    let ask = |line: &str| {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.env("SANDKEEPER_SERVERS", ports.socket(0).to_string());
        succeed(&command.output().expect("the binary can be run"))
    };
    let json = |line: &str| -> serde_json::Value {
        serde_json::from_str(&ask(&format!("{line} -o json"))).expect("it is JSON")
    };
    // Returns the banner of a run during which `check` is called.
    let run = |flags: &[&str], check: &dyn Fn()| {
        let mut dev = command(&["dev", "--nodes=1", "--agents=1", "--runtime=simulated"]);
        dev.arg(format!("--base-port={}", ports.socket(0).port())).arg("--data-dir").arg(dir.path());
        let mut dev = Dev(dev.args(flags).stdout(Stdio::piped()).spawn().expect("the binary can be run"));
        let mut out = BufReader::new(dev.0.stdout.take().expect("its output is piped")).lines();
        let banner = read_until(&mut out, "Ctrl-C").join("\n");
        check();
        kill(Pid::from_raw(dev.0.id().cast_signed()), Signal::SIGINT).expect("it can be signalled");
        assert!(dev.0.wait().expect("it ends").success());
        banner
    };

    let banner = run(&["--cpu-overcommit=20", "--memory-overcommit=4"], &|| {
        ask("create web --cpu 1 --memory 64MiB -- :pause");
        assert!(ask("get web").contains("0.05 CPU, 16MiB"));
        assert_eq!(json("capacity")["allocated"]["cpu_millis"], "50");
        ask("quota set --default --memory-overcommit 1.5 --devices 2");
    });
    assert!(banner.contains("ratios of 20 for CPU and 4 for memory"), "{banner}");
    let banner = run(&[], &|| {});
    assert!(banner.contains("ratios of 20 for CPU and 1.5 for memory"), "{banner}");
    let banner = run(&["--cpu-overcommit=2"], &|| {
        assert_eq!(json("quota get --default")["default_quota"]["limits"]["devices"], "2");
    });
    assert!(banner.contains("ratios of 2 for CPU and 1.5 for memory"), "{banner}");
}

#[test]
fn dev_survives_a_node_failure_and_exits_on_quorum_loss() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let data = dir.path().to_str().expect("a path of this test is text");
    let mut dev = command(&["dev", "--nodes", "3", "--agents", "1", "--data-dir", data]);
    let mut dev =
        Dev(dev.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("the binary can be run"));
    let mut out = BufReader::new(dev.0.stdout.take().expect("its output is piped")).lines();
    let mut err = BufReader::new(dev.0.stderr.take().expect("its output is piped")).lines();
    let banner = read_until(&mut out, "Ctrl-C");
    let row = |name: &str| -> Vec<String> {
        let row = banner.iter().find(|line| line.starts_with(name)).expect("the banner has a row for each");
        row.split_whitespace().map(str::to_owned).collect()
    };
    assert_eq!(row("NAME")[..4], ["NAME", "PID", "ADDRESS", "ROLE"]);
    let rows = ["node-1", "node-2", "node-3"].map(row);
    let leader = rows.iter().find(|row| row[3] == "leader").expect("one leads");
    let kill_9 = |row: &[String]| {
        let pid = Pid::from_raw(row[1].parse().expect("a process id"));
        kill(pid, Signal::SIGKILL).expect("it can be killed");
    };

    kill_9(leader);
    let told = read_until(&mut err, "To restart").join("\n");
    assert!(told.contains(&format!("{}, pid {}, exited (signal: 9", leader[0], leader[1])), "{told}");
    assert!(told.contains("The cluster is still available: 2 of 3 control nodes are running"), "{told}");
    let by_hand = err.next().expect("a command").expect("its output is text");
    assert!(by_hand.contains(&format!("server --name {} --data-dir", leader[0])), "{by_hand}");
    let servers = rows.iter().map(|row| row[2].clone()).collect::<Vec<_>>().join(",");
    let ask = |args: &[&str]| {
        command(&[&["--servers", &servers], args].concat()).output().expect("the binary can be run")
    };
    succeed(&ask(&["create", "web", "--deadline", "1m", "--", "sleep", "600"]));
    let typo = ask(&["wait", "wbe"]);
    assert_eq!(typo.status.code(), Some(1));
    assert!(text(&typo.stderr).contains("wbe: there is no sandbox with that name"), "{}", text(&typo.stderr));
    succeed(&ask(&["wait", "wbe", "--for", "gone"]));
    // One node is down and the others agree, so the verification succeeds.
    let verified = succeed(&ask(&["cluster", "verify"]));
    let verdict = format!("{} did not respond", leader[0]);
    assert!(verified.contains("Identical among 2 of 3 nodes") && verified.contains(&verdict), "{verified}");
    assert!(succeed(&ask(&["capacity", "--every-node"])).contains("Identical among 2 of 3 nodes"));

    kill_9(rows.iter().find(|row| row[0] != leader[0]).expect("there are three"));
    let told = read_until(&mut err, "the cluster has lost its quorum").join("\n");
    assert!(told.contains("exited (signal: 9"), "{told}");
    let status = dev.0.wait().expect("it ends");
    assert_eq!(status.code(), Some(1));
    assert_eq!(processes_naming(dir.path()), Vec::<String>::new(), "not even the sandbox is left");
}

#[test]
fn an_explicit_port_that_is_in_use_is_an_error() {
    let port = |listener: &TcpListener| listener.local_addr().expect("a bound socket has an address").port();
    // The guard port must be free: any connection that holds it would look like another `dev`.
    let tenth_is_free = |listener: &TcpListener| TcpListener::bind(("127.0.0.1", port(listener) + 9)).is_ok();
    let mut listeners = std::iter::repeat_with(|| TcpListener::bind("127.0.0.1:0").expect("a free port"));
    let listener = listeners.find(tenth_is_free).expect("there is no end to them");
    let port = port(&listener).to_string();
    let output = command(&["dev", "--base-port", &port]).output().expect("the binary can be run");
    assert_eq!(output.status.code(), Some(1));
    // Another test may hold one of the following ports. The error then names that port.
    let said = text(&output.stderr);
    assert!(said.contains(&format!("--base-port {port} needs the ports {port} to ")), "{said}");
    assert!(said.contains(" is in use; stop the process that listens on it"), "{said}");
}

/// Runs a short `bench --dev`, and checks that no request failed. Returns its row and its standard error.
fn bench(flag: &str) -> (serde_json::Value, String) {
    let line = format!("bench --dev {flag} --work create --concurrency 2 --duration 500ms -o json");
    let output = command(&line.split(' ').collect::<Vec<_>>()).output().expect("the binary can be run");
    let mut rows: serde_json::Value = serde_json::from_str(&succeed(&output)).expect("it is JSON");
    assert_eq!(rows[0]["errors"], serde_json::json!({}), "{rows}");
    (rows[0].take(), text(&output.stderr))
}

#[test]
fn bench_reports_resource_usage_per_process() {
    let (row, _) = bench("--rounds 1");
    let costs = row["costs"].as_array().expect("a row has costs");
    let processes: Vec<_> = costs.iter().map(|cost| &cost["process"]).collect();
    assert_eq!(processes, ["leader", "follower 1", "follower 2", "agents", "callers", "all"], "{row}");
}

/// If the first leader stayed down, the second kill would leave no majority.
#[test]
fn bench_restarts_each_leader_that_it_kills() {
    let (row, said) = bench("--failover --rounds 2");
    assert_eq!(row["rounds"], 2);
    let killed = said.lines().find_map(|line| line.strip_prefix("Leaders killed and restarted: "));
    assert_eq!(killed.map(|names| names.split(", ").count()), Some(2), "{said}");
}

#[test]
fn bench_compares_a_secured_cluster_with_an_open_one() {
    let line = "bench --dev --secure --compare-open --work create --concurrency 2 --duration 200ms --rounds 1 -o json";
    let mut bench = command(&line.split(' ').collect::<Vec<_>>());
    let output =
        bench.env("SANDKEEPER_TOKEN", "skt_of-another-cluster").output().expect("the binary can be run");
    let report: serde_json::Value = serde_json::from_str(&succeed(&output)).expect("it is JSON");
    let rate = |cluster: &str| {
        assert_eq!(report[cluster][0]["errors"], serde_json::json!({}), "{report}");
        report[cluster][0]["per_second"].as_f64().expect("a rate")
    };
    let ratio = report["ratios"][0]["secured_to_open"].as_f64().expect("a ratio");
    assert!((ratio - rate("secured") / rate("open")).abs() < 1e-9, "{report}");
}
