//! Times whole commands of `sandkeeper` and `ctr`, from their start to their exit.

use std::io::Read as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{Cluster, by_name};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use test_containerd::{BUSYBOX, Containerd, NAMESPACE};

use super::bare::Bundle;
use super::bursts::CALLERS;
use super::{WARM_UP, start_idle};
use crate::common::until_gone;

/// The pause before a cold job, in which the kernel finishes the removal of the previous one.
pub const REST: Duration = Duration::from_millis(100);

/// The size of a stream.
pub const STREAM_MIB: usize = 256;

/// The times of `sandkeeper`, and those of `ctr`.
pub type Turns = (Vec<Duration>, Vec<Duration>);

/// The two programs, each with a running container called `target`.
pub struct Programs<'a> {
    cluster: &'a Cluster,
    containerd: &'a Containerd,
    secured: bool,
}

impl<'a> Programs<'a> {
    pub async fn start(
        cluster: &'a Cluster,
        containerd: &'a Containerd,
        secured: bool,
    ) -> anyhow::Result<Self> {
        start_idle(&cluster.client(), "target").await?;
        let programs = Self { cluster, containerd, secured };
        time(programs.ctr(&format!("run --detach --null-io {BUSYBOX} target sleep 6000")), 0)?;
        Ok(programs)
    }

    /// The times of a cold job with `sandkeeper`, the same until its slot is free, and with `ctr`, crun and bubblewrap.
    pub async fn jobs(&self, rounds: usize) -> anyhow::Result<[Vec<Duration>; 5]> {
        let (bundle, mut times) = (Bundle::new()?, <[Vec<Duration>; 5]>::default());
        let client = self.cluster.client();
        for round in 0..WARM_UP + rounds {
            let mut ours = self.sandkeeper(&format!("run job --image {BUSYBOX}"));
            ours.args(["--", "echo", "hello"]);
            std::thread::sleep(REST);
            let began = Instant::now();
            times[0].push(time(ours, 6)?);
            until_gone(&client, by_name("job")).await?;
            times[1].push(began.elapsed());
            let peers = [
                self.ctr(&format!("run --rm {BUSYBOX} job-{round} echo hello")),
                bundle.crun(),
                bundle.bubblewrap(),
            ];
            for (peer, times) in peers.into_iter().zip(&mut times[2..]) {
                let timed = std::thread::spawn(|| {
                    Bundle::hide_hybrid_cgroups()?;
                    std::thread::sleep(REST);
                    time(peer, 6)
                });
                times.push(timed.join().ok().context("a thread panicked")??);
            }
        }
        Ok(times)
    }

    /// The time in which `ctr` starts `count` containers, without a network or a command in them. They are then removed.
    pub async fn ctr_burst(&self, round: usize, count: usize) -> anyhow::Result<Duration> {
        let for_each = async |line: &str| {
            let commands = stream::iter(0..count)
                .map(|index| self.ctr(&line.replace("ID", &format!("burst-{round}-{index}"))));
            let runs = commands
                .map(async |command| tokio::task::spawn_blocking(|| time(command, 0)).await?.map(drop));
            runs.buffer_unordered(CALLERS).try_collect::<()>().await
        };
        let began = Instant::now();
        for_each(&format!("run --detach --null-io {BUSYBOX} ID sleep 6000")).await?;
        let took = began.elapsed();
        for_each("task delete --force ID").await?;
        Ok(took)
    }

    pub fn execs(&self, rounds: usize) -> anyhow::Result<Turns> {
        let theirs = |round: usize| format!("task exec --exec-id exec-{round} target");
        self.in_turns(rounds, "exec target", theirs, "echo hello", 6)
    }

    pub fn streams(&self, rounds: usize) -> anyhow::Result<Turns> {
        let theirs = |round: usize| format!("task exec --exec-id stream-{round} target");
        let program = format!("dd if=/dev/zero bs=1M count={STREAM_MIB}");
        self.in_turns(rounds, "exec target", theirs, &program, STREAM_MIB << 20)
    }

    /// Runs `program`, which writes so many bytes, alternately through both.
    fn in_turns(
        &self,
        rounds: usize,
        ours: &str,
        theirs: impl Fn(usize) -> String,
        program: &str,
        bytes: usize,
    ) -> anyhow::Result<Turns> {
        let mut turns = Turns::default();
        for round in 0..WARM_UP + rounds {
            let mut command = self.sandkeeper(ours);
            command.arg("--").args(program.split(' '));
            turns.0.push(time(command, bytes)?);
            turns.1.push(time(self.ctr(&format!("{} {program}", theirs(round))), bytes)?);
        }
        Ok(turns)
    }

    fn sandkeeper(&self, line: &str) -> Command {
        let mut command = self.cluster.command(line);
        if self.secured {
            let dir = self.cluster.tls_dir_of_admin();
            command.env("SANDKEEPER_CA_FILE", self.cluster.ca_file());
            command
                .env("SANDKEEPER_CERT_FILE", dir.join("tls.crt"))
                .env("SANDKEEPER_KEY_FILE", dir.join("tls.key"));
        }
        command
    }

    fn ctr(&self, line: &str) -> Command {
        let mut command = Command::new("ctr");
        command.arg("--address").arg(self.containerd.address()).args(["--namespace", NAMESPACE]);
        command.args(line.split(' '));
        command
    }
}

/// Runs a command whose output goes into a pipe, and checks that it succeeds and writes so many bytes.
pub fn time(mut command: Command, bytes: usize) -> anyhow::Result<Duration> {
    let (mut buffer, mut received) = (vec![0; 1 << 16], 0);
    let began = Instant::now();
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut stdout = child.stdout.take().context("the command has no output pipe")?;
    while let read @ 1.. = stdout.read(&mut buffer)? {
        received += read;
    }
    let ended = child.wait_with_output()?;
    let took = began.elapsed();
    let errors = String::from_utf8_lossy(&ended.stderr);
    ensure!(ended.status.success(), "{command:?} failed with {}: {errors}", ended.status);
    ensure!(received == bytes, "{command:?} wrote {received} bytes instead of {bytes}: {errors}");
    Ok(took)
}
