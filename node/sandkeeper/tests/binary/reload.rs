//! SIGHUP to a control node, an agent and a gateway.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_proto::v1::WhoAmIRequest;
use sandkeeper_proto::v1::access_service_client::AccessServiceClient;
use test_ports::Ports;
use test_wait::blocking::eventually;
use tonic::transport::Endpoint;

use crate::support::{command, text};

const RELOADED: &str = "reloaded the settings";
const FAILED: &str = "cannot reload the settings";
const NEEDS_RESTART: &str = "only after a restart";

/// A process with a settings file and a log file.
struct Service {
    child: Child,
    file: PathBuf,
    settings: String,
    log: PathBuf,
}

impl Service {
    /// `line` starts with the subcommand. With `--config -`, the settings go to standard input.
    fn start(dir: &Path, line: &str, settings: String) -> Self {
        let words: Vec<_> = line.split(' ').collect();
        let (file, log) = (dir.join(format!("{}.toml", words[0])), dir.join(format!("{}.log", words[0])));
        fs::write(&file, &settings).expect("the settings are written");
        let mut command = command(&words);
        command.env("SANDKEEPER_CONFIG", &file).env_remove("RUST_LOG").current_dir(dir);
        command.stdin(Stdio::piped()).stderr(File::create(&log).expect("the log is created"));
        let mut child = command.spawn().expect("the binary starts");
        child.stdin.take().expect("a pipe").write_all(settings.as_bytes()).expect("the pipe is open");
        let service = Self { child, file, settings, log };
        eventually("the process logs", || service.log().contains(" sandkeeper"));
        service
    }

    fn log(&self) -> String {
        text(&fs::read(&self.log).expect("the log exists"))
    }

    /// Reloads with `extra` after the first settings, and returns what is logged up to `outcome`.
    fn reload(&mut self, extra: &str, outcome: &str) -> String {
        fs::write(&self.file, format!("{}\n{extra}", self.settings)).expect("the settings are written");
        let before = self.log().len();
        kill(Pid::from_raw(self.child.id().cast_signed()), Signal::SIGHUP).expect("it can be signalled");
        eventually(outcome, || {
            assert_eq!(self.child.try_wait().expect("it is a child"), None, "{}", self.log());
            self.log()[before..]
                .split_inclusive('\n')
                .any(|line| line.contains(outcome) && line.ends_with('\n'))
        });
        self.log().split_off(before)
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The output of a client command, which is retried until it succeeds.
fn cli(api: &str, line: &str) -> String {
    let mut printed = String::new();
    eventually(line, || {
        let output = command(&["--servers", api]).args(line.split(' ')).output().expect("the binary runs");
        printed = text(&output.stdout);
        output.status.success()
    });
    printed.trim().to_owned()
}

/// The first error of 100 concurrent calls with `token`.
#[tokio::main(flavor = "current_thread")]
async fn rejection(api: &str, token: &str) -> Option<String> {
    let endpoint = Endpoint::from_shared(format!("http://{api}")).expect("a URL");
    let client = AccessServiceClient::new(endpoint.connect().await.expect("the node listens"));
    let calls = (0..100).map(async |_| {
        let mut request = tonic::Request::new(WhoAmIRequest::default());
        request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().expect("ASCII"));
        client.clone().who_am_i(request).await.err()
    });
    futures::future::join_all(calls)
        .await
        .into_iter()
        .flatten()
        .next()
        .map(|status| status.message().to_owned())
}

#[track_caller]
fn assert_logged(log: &str, message: &str, detail: &str) {
    assert!(log.lines().any(|line| line.contains(message) && line.contains(detail)), "{log}");
}

#[test]
fn sighup_applies_what_it_can_and_reports_the_rest() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::take(1));
    let (dir, api) = (dir.path(), &ports.addresses()[0]);
    let settings = format!(
        "name = 'n'\ndata_dir = 'n'\nbootstrap_expect = 1\nlisten_api = '{api}'\nlisten_peer = '127.0.0.1:0'\n\
         listen_http = '127.0.0.1:0'\norphan_grace = '1m'"
    );
    let mut node = Service::start(dir, "server", settings);
    let user = cli(api, "token create alice --role user --namespace alice");
    assert_eq!(rejection(api, &user), None);

    // Another spelling of a value is not a change.
    node.settings = node.settings.replace("'1m'", "'60s'");
    let log = node.reload("user_request_rate = 1\nlost_after = '20s'", RELOADED);
    assert_logged(&log, RELOADED, "applied=\"user_request_rate\"");
    assert_logged(&log, NEEDS_RESTART, "settings=\"lost_after\"");
    let is_limited = || rejection(api, &user).is_some_and(|error| error.contains("limit of 1 requests"));
    assert!(is_limited());

    for (bad, problem) in [
        ("lost_after = '1s'", "lost_after must be at least"),
        ("lost_afer = '5s'", "unknown key"),
        ("log_level = 'warning'", "`warning` is not a log level"),
        ("[", "invalid TOML"),
    ] {
        assert_logged(&node.reload(&format!("user_request_rate = 0\n{bad}"), FAILED), FAILED, problem);
    }
    assert!(is_limited(), "a bad file changes nothing");

    assert!(!node.reload("", RELOADED).contains(NEEDS_RESTART));
    assert_eq!(rejection(api, &user), None, "a removed key returns to its default");

    let settings = format!("agent_id = 'a'\ndata_dir = 'a'\nruntime = 'simulated'\nservers = '{api}'");
    let mut agent = Service::start(dir, "agent", settings);
    assert!(!agent.log().contains("DEBUG"));
    let log = agent.reload("log_level = 'debug'\nslots = 3", RELOADED);
    assert_logged(&log, RELOADED, "applied=\"log_level\"");
    assert_logged(&log, NEEDS_RESTART, "settings=\"slots\"");
    cli(api, "create web --request-id r --mode strong -- sleep 60");
    eventually("the agent logs at the new level", || agent.log().contains("DEBUG"));

    let token = dir.join("gateway.token");
    fs::write(&token, cli(api, "token create gateway --role gateway")).unwrap();
    let settings = format!(
        "servers = '{api}'\ntoken_file = 'gateway.token'\nlisten = '127.0.0.1:0'\ndns_listen = 'off'"
    );
    let mut gateway = Service::start(dir, "gateway --log-level info", settings);
    fs::write(&token, &user).unwrap();
    let log = gateway.reload("log_level = 'off'", RELOADED);
    assert_logged(&log, "a flag or variable overrides", "settings=\"log_level\"");
    eventually("the gateway rejects another token", || gateway.log().contains("which needs a restart"));
    assert!(!gateway.log().contains(&user));
    assert_logged(&gateway.reload("https_cert_file = 'x'", FAILED), FAILED, "the certificate has no key");
}

#[test]
fn settings_from_a_pipe_stay_in_use() {
    let (dir, ports) = (tempfile::tempdir().unwrap(), Ports::take(1));
    let settings = format!(
        "agent_id = 'a'\ndata_dir = 'a'\nruntime = 'simulated'\nservers = '{}'",
        ports.addresses()[0]
    );
    let mut agent = Service::start(dir.path(), "agent --config -", settings);
    assert_logged(&agent.reload("", FAILED), FAILED, "pipe or standard input");
}
