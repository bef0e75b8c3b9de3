//! Readiness probes. A sandbox with a probe counts as running once the probe has succeeded.
//!
//! Readiness survives an agent restart: `DATA/ready/<sandbox_id>` holds the generation that was ready. A sandbox that was ready
//! once is therefore never stopped for failing a probe when its agent comes back.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use sandkeeper_agent_base::boottime::BootTime;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, Durability, FileFault};
use sandkeeper_agent_base::message_error;
use sandkeeper_agent_base::spec::{Check, Probe, SandboxSpec};
use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_output::Output;
use sandkeeper_transport::http::get_status_over;
use tokio::io::copy;
use tokio::time::{sleep, timeout};

use crate::runtime::Tasks;
use crate::runtime::exec::{Exec, ExecSpec};

/// A sandbox that was ready is no longer so after this many failures in a row.
const FAILURES_UNTIL_NOT_READY: u32 = 3;
/// The shortest period of a probe that has succeeded. Short periods are meant to speed up a start.
const SHORTEST_REPEAT: Duration = Duration::from_secs(1);

message_error! {
    /// Why an attempt of a probe has failed, or why the probe has given up.
    pub struct ProbeFailure;
}

/// Repeats `attempt` until it has failed several times in a row. Returns the last reason.
pub async fn wait_until_not_ready<F: Future<Output = Result<(), ProbeFailure>>>(
    probe: &Probe,
    attempt: impl Fn() -> F,
) -> String {
    let mut failures = 0;
    loop {
        sleep(probe.period.max(SHORTEST_REPEAT)).await;
        match within(probe.timeout, probe, attempt()).await {
            Ok(()) => failures = 0,
            Err(failure) if failures + 1 == FAILURES_UNTIL_NOT_READY => return failure.reason,
            Err(_) => failures += 1,
        }
    }
}

async fn within(
    time: Duration,
    probe: &Probe,
    attempt: impl Future<Output = Result<(), ProbeFailure>>,
) -> Result<(), ProbeFailure> {
    timeout(time, attempt)
        .await
        .unwrap_or_else(|_| Err(format!("{} timed out after {time:?}", probe.check).into()))
}

/// Repeats `attempt` on the probe's schedule until it succeeds. Each attempt is bounded by the probe's timeout, and each failure
/// is passed to `report`. `Err` is the reason for giving up.
pub async fn wait_until_ready<F: Future<Output = Result<(), ProbeFailure>>>(
    probe: &Probe,
    until: Option<BootTime>,
    attempt: impl Fn() -> F,
    mut report: impl FnMut(String),
) -> Result<(), ProbeFailure> {
    let mut last = "the probe has not run yet".to_owned();
    let rest = |wanted: Duration| until.map_or(wanted, |until| wanted.min(BootTime::now().until(until)));
    sleep(rest(probe.initial_delay)).await;
    for tries in 1_u32.. {
        let time = rest(probe.timeout);
        if time.is_zero() {
            break;
        }
        let Err(failure) = within(time, probe, attempt()).await else { return Ok(()) };
        last = failure.reason;
        if tries == probe.failure_threshold {
            return Err(format!("not ready after {tries} attempts: {last}").into());
        }
        report(format!("not ready: {last}"));
        sleep(rest(probe.period)).await;
    }
    Err(format!("not ready within the start timeout: {last}").into())
}

/// Makes one attempt. The caller bounds its duration.
pub async fn check(runtime: &dyn Tasks, sandbox: &SandboxSpec, check: &Check) -> Result<(), ProbeFailure> {
    let dial = |port: u16| async move {
        let dialled = runtime.dial(sandbox, port).await;
        dialled.map_err(|error| format!("cannot connect to port {port}: {error}"))
    };
    match check {
        Check::Tcp(port) => Ok(dial(*port).await.map(drop)?),
        Check::Http { port, path } => {
            let status = get_status_over(dial(*port).await?, "localhost", &request_target(path)).await;
            match status.map_err(|error| format!("{check} failed: {}", with_causes(&error)))? {
                200..=399 => Ok(()),
                status => Err(format!("{check} returned status {status}").into()),
            }
        }
        Check::Command(command) => match run(runtime, &sandbox.sandbox_id, command).await? {
            0 => Ok(()),
            code => Err(format!("{check} exited with code {code}").into()),
        },
    }
}

/// Runs a command in the sandbox and returns its exit code. Its output is drained, so that it never blocks.
async fn run(runtime: &dyn Tasks, sandbox_id: &str, command: &[String]) -> Result<i32, String> {
    let cannot_run = |reason: String| format!("cannot run {}: {reason}", command.join(" "));
    let Some(connection) =
        runtime.connect(sandbox_id).await.map_err(|error| cannot_run(error.to_string()))?
    else {
        return run_without_supervisor(runtime, sandbox_id, command).await;
    };
    let wanted = v1::ExecCommand { command: command.to_vec(), ..v1::ExecCommand::default() };
    let wanted = v1::ExecTask::from(v1::exec_task::Task::Command(wanted));
    let mut task = connection.start(&wanted).await.map_err(|failure| cannot_run(failure.reason))?;
    loop {
        if let Output::Exited(exited) = task.outputs.next().await.map_err(|failure| failure.reason)? {
            return Ok(exited.exit_code);
        }
    }
}

async fn run_without_supervisor(
    runtime: &dyn Tasks,
    sandbox_id: &str,
    command: &[String],
) -> Result<i32, String> {
    let spec = ExecSpec { command: command.to_vec(), ..ExecSpec::default() };
    let started = runtime.exec(sandbox_id, spec).await;
    let Exec { mut stdout, stderr, requests, end, .. } =
        started.map_err(|error| format!("cannot run {}: {error}", command.join(" ")))?;
    let mut stderr = stderr.unwrap_or_else(|| Box::new(tokio::io::empty()));
    let mut nowhere = tokio::io::sink();
    let mut nowhere_else = tokio::io::sink();
    let reading = async {
        // The output is discarded, so a read error does not matter.
        let _ = tokio::join!(copy(&mut stdout, &mut nowhere), copy(&mut stderr, &mut nowhere_else));
        std::future::pending::<!>().await
    };
    let ended = tokio::select! {
        ended = end => ended,
        never = reading => match never {},
    };
    // Dropping this any earlier would stop the command.
    drop(requests);
    ended.map_err(|error| error.reason)
}

/// The request target for a probe's `path`. The API accepts every visible ASCII character, but hyper rejects a few, so those
/// are percent-encoded. hyper does not send a fragment.
fn request_target(path: &str) -> String {
    let (path, query) = path.split_at(path.find('?').unwrap_or(path.len()));
    let target = path.replace('`', "%60") + &query.replace('"', "%22");
    target.replace('<', "%3C").replace('>', "%3E")
}

/// The files that record which sandboxes have been ready.
#[derive(Clone, Debug)]
pub struct Marks(PathBuf);

impl Marks {
    pub fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("ready"))
    }

    /// Records that a generation has been ready. Blocks.
    pub fn set(&self, sandbox_id: &str, generation: u64) -> Result<(), FileFault> {
        files::create_private_directory(&self.0)?;
        files::replace(&self.0.join(sandbox_id), generation.to_string().as_bytes(), Durability::UntilReboot)
    }

    /// Returns the sandboxes of `generations` (by id) that have been ready, and deletes all other marks. Blocks.
    pub fn recover(&self, generations: &BTreeMap<String, u64>) -> Result<BTreeSet<String>, FileFault> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(BTreeSet::new()),
            entries => entries.map_err(FileFault::of("list", &self.0))?,
        };
        let mut ready = BTreeSet::new();
        for entry in entries {
            let path = entry.map_err(FileFault::of("list", &self.0))?.path();
            let id = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            let marked =
                files::read_if_there(&path)?.and_then(|mark| String::from_utf8(mark).ok()?.parse().ok());
            if marked.is_some() && generations.get(&id) == marked.as_ref() {
                ready.insert(id);
            } else {
                files::remove(&path)?;
            }
        }
        Ok(ready)
    }

    /// Deletes the mark of a sandbox. Blocks.
    pub fn clear(&self, sandbox_id: &str) -> Result<(), FileFault> {
        files::remove(&self.0.join(sandbox_id))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::runtime::simulated::Simulated;
    use sandkeeper_agent_settings::{SimulatedConfig, VolumesConfig};

    fn probe(check: Check) -> Probe {
        let time = Duration::from_millis(100);
        Probe { check, initial_delay: Duration::ZERO, period: time, timeout: time, failure_threshold: 3 }
    }

    /// A runtime that dials ports on this host.
    fn runtime() -> Simulated {
        let (exits, _) = tokio::sync::mpsc::channel(1);
        Simulated::new(&SimulatedConfig::default(), &VolumesConfig::default(), 0, exits)
    }

    /// Probes `path` once, on a server that reads one request and then calls `respond`. Returns the result and the request.
    async fn probe_http(
        path: &str,
        limit: Duration,
        respond: impl AsyncFnOnce(&mut TcpStream),
    ) -> (Result<(), String>, String) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let http = Check::Http { port: listener.local_addr().unwrap().port(), path: path.into() };
        let probe = Probe { timeout: limit, failure_threshold: 1, ..probe(http) };
        let runtime = runtime();
        let spec = SandboxSpec::default();
        let mut request = String::new();
        let server = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut reader = BufReader::new(&mut stream);
            while request.lines().last() != Some("") {
                assert_ne!(reader.read_line(&mut request).await.unwrap(), 0);
            }
            respond(&mut stream).await;
            std::future::pending::<!>().await
        };
        let result = tokio::select! {
            result = wait_until_ready(&probe, None, || check(&runtime, &spec, &probe.check), drop) => {
                result.map_err(|failure| failure.reason)
            }
            never = server => match never {},
        };
        (result, request)
    }

    /// A probe timeout that no test reaches.
    const LONG: Duration = Duration::from_secs(60);

    /// Sends `head`, and then `tail` over and over until the peer closes the connection. An empty `tail` ends the response.
    fn respond(head: &'static str, tail: &'static str) -> impl AsyncFnOnce(&mut TcpStream) {
        async move |stream| {
            stream.write_all(head.as_bytes()).await.unwrap();
            while !tail.is_empty() && stream.write_all(tail.as_bytes()).await.is_ok() {}
        }
    }

    #[tokio::test]
    async fn the_status_decides_an_http_probe() {
        let (result, request) = probe_http("/healthz", LONG, respond("HTTP/1.0 204\r\n\r\n", "")).await;
        assert_eq!(result, Ok(()));
        assert!(request.starts_with("GET /healthz HTTP/1.1\r\nHost: localhost\r\n"), "{request}");
        let (result, _) = probe_http("/healthz", LONG, respond("HTTP/1.1 503 Busy\r\n\r\n", "")).await;
        assert!(result.unwrap_err().ends_with("/healthz returned status 503"));
        let (result, _) = probe_http("/healthz", LONG, respond("SSH-2.0-x\r\n", "")).await;
        assert!(result.unwrap_err().contains("/healthz failed: invalid HTTP"));
    }

    #[tokio::test]
    async fn every_path_that_the_api_accepts_is_requested() {
        let target = async |path: &str| {
            let (result, request) = probe_http(path, LONG, respond("HTTP/1.1 200 OK\r\n\r\n", "")).await;
            assert_eq!(result, Ok(()), "{path}");
            request.split(' ').nth(1).unwrap().to_owned()
        };
        let plain: String = ('!'..='~').filter(|c| !"\"#<>?`".contains(*c)).collect();
        let longest = format!("/{}", "a".repeat(4_095));
        for path in ["/", "//a//b", "/?", "/%", "/../a", "/\"?`?", &format!("/{plain}?{plain}"), &longest] {
            assert_eq!(target(path).await, path);
        }
        assert_eq!(target("/<`>?<\">").await, "/%3C%60%3E?%3C%22%3E");
        assert_eq!(target("/a#b").await, "/a");
    }

    #[tokio::test]
    async fn an_endless_body_is_not_read_and_an_endless_status_line_is_an_error() {
        assert_eq!(probe_http("/", LONG, respond("HTTP/1.1 200 OK\r\n\r\n", "more")).await.0, Ok(()));
        let (result, _) = probe_http("/", LONG, respond("HTTP/1.1 200 ", "0123456789abcdef")).await;
        assert!(result.unwrap_err().contains("too large"));
    }

    #[tokio::test]
    async fn a_response_that_never_completes_times_out() {
        for (head, tail) in [("", ""), ("HTTP/1.1 2", "")] {
            let (result, _) = probe_http("/", Duration::from_millis(200), respond(head, tail)).await;
            assert!(result.unwrap_err().ends_with("timed out after 200ms"), "{head:?} {tail:?}");
        }
    }

    #[tokio::test]
    async fn a_port_is_ready_when_it_accepts_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        assert_eq!(check(&runtime(), &SandboxSpec::default(), &Check::Tcp(port)).await, Ok(()));
        drop(listener);
        let tried = check(&runtime(), &SandboxSpec::default(), &Check::Tcp(port)).await.unwrap_err().reason;
        assert!(tried.starts_with(&format!("cannot connect to port {port}: ")), "{tried}");
    }

    #[tokio::test]
    async fn a_probe_retries_until_success_or_the_failure_threshold() {
        let run = async |probe: Probe, until: Option<BootTime>| {
            let tries = AtomicU32::new(0);
            let mut reported = Vec::new();
            let third_time = || async {
                let tries = tries.fetch_add(1, Ordering::Relaxed) + 1;
                if tries < 3 { Err(format!("try {tries}").into()) } else { Ok(()) }
            };
            let result = wait_until_ready(&probe, until, third_time, |what| reported.push(what)).await;
            (result.map_err(|failure| failure.reason), reported)
        };
        let time = Duration::from_millis(1);
        let probe = Probe { period: time, timeout: 1_000 * time, ..probe(Check::Tcp(1)) };
        let (result, reported) = run(probe.clone(), None).await;
        assert_eq!(result, Ok(()));
        assert_eq!(reported, ["not ready: try 1", "not ready: try 2"]);
        let (result, _) = run(Probe { failure_threshold: 2, ..probe.clone() }, None).await;
        assert_eq!(result, Err("not ready after 2 attempts: try 2".into()));
        let (result, reported) = run(probe, Some(BootTime::now())).await;
        assert_eq!(result, Err("not ready within the start timeout: the probe has not run yet".into()));
        assert!(reported.is_empty());
    }

    #[test]
    fn a_mark_applies_to_one_generation() {
        let dir = tempfile::tempdir().unwrap();
        let marks = Marks::new(dir.path());
        let generations = BTreeMap::from([("a".to_owned(), 1), ("b".to_owned(), 2), ("c".to_owned(), 1)]);
        assert_eq!(marks.recover(&generations).unwrap(), BTreeSet::new());
        for (id, generation) in [("a", 1), ("b", 1), ("c", 1), ("gone", 1)] {
            marks.set(id, generation).unwrap();
        }
        marks.clear("c").unwrap();
        marks.clear("c").unwrap();
        assert_eq!(marks.recover(&generations).unwrap(), BTreeSet::from(["a".to_owned()]));
        assert_eq!(
            fs::read_dir(dir.path().join("ready")).unwrap().count(),
            1,
            "what means nothing is removed"
        );
    }
}
