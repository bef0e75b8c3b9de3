//! Clients outlast the failure of a node and the restart of an agent.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use cluster_tests::{
    Cluster, ClusterOptions, LONG, Party, Quality, binary, by_name, command_of, eventually, run_to_end, shell,
};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use sandkeeper_client::v1;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader, copy};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::{sleep, timeout};

/// A command line whose output is read as the test proceeds.
struct Follower {
    child: Child,
    stdout: BufReader<ChildStdout>,
    seen: String,
}

impl Follower {
    fn start(cluster: &Cluster, arguments: &[&str]) -> Self {
        let servers: Vec<_> = cluster.nodes.iter().map(|node| node.api.as_str()).collect();
        let mut command = Command::from(command_of(binary()));
        command.args(["--servers", &servers.join(",")]).args(arguments).kill_on_drop(true);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        Self { stdout: BufReader::new(child.stdout.take().unwrap()), child, seen: String::new() }
    }

    async fn read_until(&mut self, word: &str) {
        while !self.seen.trim_end().ends_with(word) {
            let read = timeout(LONG, self.stdout.read_line(&mut self.seen)).await.expect(word).unwrap();
            assert_ne!(read, 0, "the output ended before `{word}`");
        }
    }

    /// Returns the exit code, all of standard output, and standard error.
    async fn finish(mut self) -> (Option<i32>, String, String) {
        timeout(LONG, self.stdout.read_to_string(&mut self.seen)).await.unwrap().unwrap();
        let output = timeout(LONG, self.child.wait_with_output()).await.unwrap().unwrap();
        (output.status.code(), self.seen, String::from_utf8(output.stderr).unwrap())
    }
}

/// A file that tells a job which step the test has reached.
struct Step(PathBuf);

impl Step {
    fn new(cluster: &Cluster) -> Self {
        let step = Self(cluster.folder().join("step"));
        step.set("start");
        step
    }

    fn set(&self, word: &str) {
        let next = self.0.with_extension("next");
        fs::write(&next, format!("{word}\n")).unwrap();
        fs::rename(next, &self.0).unwrap();
    }

    /// A job that prints numbered lines in two writes each, and exits with 3 at the step `end`.
    fn job(&self) -> String {
        let file = self.0.display();
        format!(
            "i=0; while [ \"$s\" != end ]; do printf \"$i \"; sleep 0.05; read s < {file}; echo $s; i=$((i+1)); done; \
             exit 3"
        )
    }
}

fn one_agent() -> ClusterOptions {
    ClusterOptions { agents: 1, ..ClusterOptions::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn output_is_exact_through_every_failure_of_a_node_or_the_agent() {
    let mut cluster = Cluster::start_with(one_agent()).await;
    let step = Step::new(&cluster);
    let mut run = Follower::start(&cluster, &["run", "job", "--keep", "--", "sh", "-c", &step.job()]);
    run.read_until("start").await;
    let mut followers = [
        run,
        Follower::start(&cluster, &["attach", "job", "--tail", "2"]),
        Follower::start(&cluster, &["logs", "job", "-f", "--since", "1h", "--timestamps"]),
    ];
    let mut reach = async |word: &str| {
        step.set(word);
        for follower in &mut followers {
            follower.read_until(word).await;
        }
    };
    reach("attached").await;
    // A stream begins on the first node, and moves to the next one after each failure.
    cluster.stop_node(0);
    reach("stopped").await;
    cluster.start_node(0);
    cluster.wait_ready().await;
    cluster.kill_node(1);
    reach("killed").await;
    cluster.start_node(1);
    cluster.wait_ready().await;
    cluster.pause_node(2);
    reach("frozen").await;
    cluster.resume_node(2);
    cluster.stop_agent(0);
    cluster.start_agent(0);
    reach("agent-stopped").await;
    cluster.kill_agent(0);
    cluster.start_agent(0);
    reach("agent-killed").await;
    step.set("end");

    let [run, attach, logs] = followers;
    let (run, attach, logs) = (run.finish().await, attach.finish().await, logs.finish().await);
    let whole = cluster.cli("logs job").await;
    assert!(whole.ends_with(" end\n"), "{whole}");
    assert_eq!((run.0, &run.1), (Some(3), &whole), "{}", run.2);
    assert!(attach.0 == Some(3) && whole.ends_with(&attach.1), "{attach:?}");
    // Timestamps are approximate, so only the text after each one is compared.
    let text: String = logs.1.split_inclusive('\n').map(|line| line.split_once("Z ").unwrap().1).collect();
    assert_eq!((logs.0, text), (Some(0), whole), "{}", logs.2);
}

#[tokio::test(flavor = "multi_thread")]
async fn output_that_is_gone_after_an_outage_is_reported() {
    let mut cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..one_agent() }).await;
    let (step, done) = (Step::new(&cluster), cluster.folder().join("done"));
    // In the process runtime, opening /dev/stdout truncates the log.
    let job = format!(
        "echo first; until grep -q end {}; do sleep 0.05; done; echo lost; echo last > /dev/stdout; touch {}",
        step.0.display(),
        done.display()
    );
    let mut run = Follower::start(&cluster, &["run", "job", "--", "sh", "-c", &job]);
    run.read_until("first").await;
    cluster.stop_node(0);
    step.set("end");
    eventually("the job is done", || async { fs::metadata(&done).map_err(|error| error.to_string()) }).await;
    cluster.start_node(0);
    let (code, stdout, stderr) = run.finish().await;
    assert_eq!((code, stdout.as_str()), (Some(1), "first\nlast\n"), "{stderr}");
    assert!(stderr.contains("some output is missing") && stderr.contains("job is kept"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_reach_the_agent_forwards_logs_and_commands() {
    // The client has only one node, so a needless election on a busy machine would fail it.
    let options = ClusterOptions { links: true, election_ms: Some(2_000), ..one_agent() };
    let cluster = Cluster::start_with(options).await;
    let created = cluster.client().create(shell("web", "echo hello; sleep 600")).await.unwrap();
    cluster.wait_phase(&created.sandbox.unwrap().sandbox_id, v1::Phase::Running).await;
    let node = cluster.follower().await;
    let links = [(Party::Agent(0), Party::Node(node)), (Party::Node(node), Party::Agent(0))];
    let cut = links.map(|link| (link, Quality { cut: true, ..Quality::default() }));
    let _fault = cluster.links.as_ref().unwrap().impair(cut.into());

    let logs = async {
        let request =
            v1::StreamLogsRequest { r#ref: Some(by_name("web")), follow: true, ..Default::default() };
        // The client library would retry during an election.
        let opened = eventually("the node serves the log", || async {
            cluster
                .raw(node)
                .sandboxes()
                .stream_logs(request.clone())
                .await
                .map_err(|status| status.to_string())
        });
        let mut logs = opened.await.into_inner();
        loop {
            let message = logs.message().await.unwrap().unwrap();
            if !message.data.is_empty() {
                return message;
            }
        }
    };
    let server = &cluster.nodes[node].api;
    let exec =
        run_to_end(["--servers", server, "exec", "-i", "web", "--", "sh", "-c", "cat; echo hi; exit 4"]);
    let (logs, exec) = tokio::join!(timeout(LONG, logs), exec);
    let logs = logs.unwrap();
    assert!(logs.data == b"hello\n" && !logs.position.is_empty(), "{logs:?}");
    assert_eq!((exec.code, exec.stdout.as_str()), (Some(4), "hi\n"), "{exec:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_starts_again_if_its_connection_breaks() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..one_agent() }).await;
    for name in ["a", "b", "c", "d"] {
        let noise = (0..30_000).map(|_| char::from(rand::random_range(b'0'..=b'z'))).collect();
        let request =
            v1::CreateSandboxRequest { envs: [("NOISE".into(), noise)].into(), ..shell(name, "true") };
        cluster.client().create(request).await.unwrap();
    }
    let (listener, node) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), cluster.nodes[0].api.clone());
    let proxy = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        for limit in [50_000, u64::MAX].into_iter().cycle() {
            let (mut from_client, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (from_node, mut to_node) = TcpStream::connect(&node).await.unwrap().into_split();
            let mut from_node = from_node.take(limit);
            tokio::select! {
                _ = copy(&mut from_client, &mut to_node) => {}
                _ = copy(&mut from_node, &mut to_client) => {}
            }
        }
    });
    // If the node sends the header and the data in one frame, the call fails before its download begins, and is retried
    // without a warning.
    for attempt in 0..50 {
        let file = cluster.folder().join(format!("backup-{attempt}"));
        let ended = run_to_end(["--servers", &proxy, "cluster", "backup", file.to_str().unwrap()]).await;
        assert_eq!(ended.code, Some(0), "{ended:#?}");
        assert!(fs::metadata(file).unwrap().len() > 50_000);
        if ended.stderr.contains("starting again") {
            return;
        }
    }
    panic!("no download was started again");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_suspended_client_still_gets_the_output_of_a_sandbox_that_is_gone() {
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..one_agent() }).await;
    cluster.cli("create job --mode strong -- trap 'echo two; exit' TERM; echo one; sleep 600 & wait").await;
    let mut logs = Follower::start(&cluster, &["logs", "job", "-f"]);
    logs.read_until("one").await;
    let pid = Pid::from_raw(logs.child.id().unwrap() as i32);
    kill(pid, Signal::SIGSTOP).unwrap();
    cluster.cli("terminate job --wait").await;
    // Longer than the silence after which a client looks for another node.
    sleep(Duration::from_secs(5)).await;
    kill(pid, Signal::SIGCONT).unwrap();
    let (code, output, errors) = logs.finish().await;
    assert_eq!((code, output.as_str()), (Some(0), "one\ntwo\n"), "{errors}");
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_log_streams_get_heartbeats_without_reads_of_the_log() {
    const STREAMS: u64 = 50;
    let cluster = Cluster::start_with(ClusterOptions { nodes: 1, ..one_agent() }).await;
    let go = cluster.folder().join("go");
    let script = format!("until [ -e {} ]; do sleep 0.1; done; echo hi; sleep 600", go.display());
    cluster.cli(&format!("create web --mode strong -- {script}")).await;
    let request = v1::StreamLogsRequest { r#ref: Some(by_name("web")), follow: true, ..Default::default() };
    let (mut sandboxes, mut streams) = (cluster.raw(0).sandboxes(), Vec::new());
    for _ in 0..STREAMS {
        streams.push(sandboxes.stream_logs(request.clone()).await.unwrap().into_inner());
    }
    let counters = format!("/proc/{}/io", cluster.agents[0].process.as_ref().unwrap().pid());
    let mut reads_after_two_messages = async || {
        for stream in &mut streams {
            for _ in 0..2 {
                assert!(timeout(LONG, stream.message()).await.unwrap().unwrap().unwrap().data.is_empty());
            }
        }
        let counters = fs::read_to_string(&counters).unwrap();
        counters.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse::<u64>().unwrap()
    };
    let (before, after) = (reads_after_two_messages().await, reads_after_two_messages().await);
    // The agent also reads a few counters of its host.
    assert!(after - before < 10 * STREAMS, "{} reads", after - before);
    fs::write(go, "").unwrap();
    for stream in &mut streams {
        timeout(LONG, async { while stream.message().await.unwrap().unwrap().data != b"hi\n" {} })
            .await
            .unwrap();
    }
}
