//! Measures starts and checkpoints of a home, beside `cp --sparse` and `tar` of the same data. Needs root.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{Cluster, ClusterOptions, VolumeOptions, by_name, peak_resident_bytes};
use sandkeeper_client::{Client, v1};
use tokio::process::Command;

use crate::common::{millis_since, new_table, rank};

const MIB: u64 = 1 << 20;
/// The data is written in files of this size.
const FILE_MIB: u64 = 1;
/// The longest time that one step may take.
const TIMEOUT: Duration = Duration::from_secs(600);

/// Measure starts and checkpoints of a home, beside cp and tar of the same data
///
/// Needs root. The default size needs about 25 GiB in TMPDIR.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: cargo measure volumes --data-mib 100 --scale 2")]
pub struct Args {
    /// Binary to measure [default: one built in this program's profile]
    #[arg(long, value_name = "PATH")]
    binary: Option<PathBuf>,
    /// Data in the home, in MiB. The home has 5 GiB for every 500 MiB
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(10..=10_000))]
    data_mib: u64,
    /// Factor by which the data and the home grow for the second measurement
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=10))]
    scale: u64,
    /// Data that is rewritten before each incremental checkpoint, in MiB
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..))]
    change_mib: u64,
    /// Number of starts and of incremental checkpoints
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u64).range(1..))]
    rounds: u64,
}

/// Labeled figures, in the order of the report.
type Figures = Vec<(&'static str, f64)>;

pub async fn run(args: Args) -> anyhow::Result<()> {
    ensure!(nix::unistd::geteuid().is_root(), "volumes need root; run this program with sudo");
    ensure!(args.change_mib <= args.data_mib, "--change-mib must not exceed --data-mib");
    let sizes = [args.data_mib, args.data_mib * args.scale];
    let (small, large) = (measure(&args, sizes[0]).await?, measure(&args, sizes[1]).await?);

    let [first, second] = sizes.map(|size| format!("{size} MiB"));
    let mut table = new_table(["Measurement", &first, &second, "Ratio"]);
    for ((label, small), (_, large)) in small.into_iter().zip(large) {
        let ratio = if small > 0.0 { format!("{:.1}", large / small) } else { String::new() };
        table.add_row([label.to_owned(), format!("{small:.0}"), format!("{large:.0}"), ratio]);
    }
    println!("{table}");
    Ok(())
}

/// Takes all measurements for one amount of data, in a new cluster.
async fn measure(args: &Args, data_mib: u64) -> anyhow::Result<Figures> {
    eprintln!("measuring a home with {data_mib} MiB");
    let home_mib = data_mib * 5_120 / 500;
    let volumes = VolumeOptions { disk_bytes: 2 * home_mib * MIB, ..VolumeOptions::default() };
    let mut cluster = Cluster::prepare(ClusterOptions { volumes: Some(volumes), ..Default::default() }).await;
    if let Some(binary) = &args.binary {
        cluster
            .set_binary(&binary.canonicalize().with_context(|| format!("cannot find {}", binary.display()))?);
    }
    cluster.start_all().await;
    let bench = Bench { client: cluster.client().with_deadline(TIMEOUT), cluster };
    let cluster = &bench.cluster;
    cluster.cli("agents cordon a1").await;
    cluster.cli("create plain --mode strong -- exec sleep 6000").await;
    cluster
        .cli(&format!("create dev --home --home-size {home_mib}MiB --mode strong -- exec sleep 6000"))
        .await;
    bench.write_files(0..data_mib / FILE_MIB).await;
    cluster.cli("exec dev -- sync --file-system /home/agent").await;

    let mut figures = bench.baselines().await?;
    let (time, uploaded) = bench.checkpoint().await?;
    figures.extend([("First checkpoint, ms", time), ("First checkpoint, MiB uploaded", uploaded)]);
    figures.extend(bench.incremental_checkpoints(args, data_mib).await?);
    figures.extend(bench.cached_starts(args.rounds).await?);

    bench.stop("dev").await;
    cluster.cli("agents cordon a0").await;
    cluster.cli("agents uncordon a1").await;
    figures.push(("Start on another agent, ms", bench.start("dev").await?));
    let agents = cluster.agents.iter().filter_map(|agent| agent.process.as_ref());
    let peak = agents.map(|agent| peak_resident_bytes(agent.pid())).max().unwrap_or_default();
    figures.push(("Peak memory of an agent, MiB", mebibytes(peak)));
    cluster.terminate_all().await;
    Ok(figures)
}

/// A cluster whose first agent runs the sandboxes `dev`, which has a home, and `plain`, which has none.
struct Bench {
    cluster: Cluster,
    client: Client,
}

impl Bench {
    /// Writes the numbered files of the home with random bytes, without a sync.
    async fn write_files(&self, numbers: impl Iterator<Item = u64>) {
        let numbers: Vec<_> = numbers.map(|number| number.to_string()).collect();
        for batch in numbers.chunks(500) {
            let write = format!("dd if=/dev/urandom of=/home/agent/$n bs={FILE_MIB}M count=1 conv=notrunc");
            self.cluster
                .cli(&format!("exec dev -- set -e; for n in {}; do {write}; done", batch.join(" ")))
                .await;
        }
    }

    /// Copies the home's image and archives its files, to the file system of the store.
    async fn baselines(&self) -> anyhow::Result<Figures> {
        let found = self.cluster.volume_mounts(0);
        let image = &found.loop_devices.first().context("the home has no loop device")?.file;
        let mount = &found.mounts.first().context("the home is not mounted")?.target;
        let output = self.cluster.folder().join("baseline");
        Ok(vec![
            (
                "cp --sparse=always and sync, ms",
                copy("cp --sparse=always --reflink=never \"$0\" \"$1\"", image, &output).await?,
            ),
            ("tar and sync, ms", copy("tar -C \"$0\" -cf \"$1\" .", mount, &output).await?),
        ])
    }

    /// Returns the milliseconds that a checkpoint takes, and the MiB that it uploads.
    async fn checkpoint(&self) -> anyhow::Result<(f64, f64)> {
        let home = v1::VolumeRef { name: "dev.home".to_owned(), ..Default::default() };
        let began = Instant::now();
        let request = v1::CheckpointVolumeRequest { r#ref: Some(home), no_wait: false };
        let volume = self.client.checkpoint_volume(request).await?.volume;
        let time = millis_since(began);
        let checkpoint =
            volume.and_then(|volume| volume.last_checkpoint).context("no checkpoint is recorded")?;
        Ok((time, mebibytes(checkpoint.uploaded_bytes)))
    }

    async fn incremental_checkpoints(&self, args: &Args, data_mib: u64) -> anyhow::Result<Figures> {
        let (files, changed) = (data_mib / FILE_MIB, args.change_mib / FILE_MIB);
        let (mut times, mut uploads, mut freezes) = (Vec::new(), Vec::new(), Vec::new());
        for round in 0..args.rounds {
            // The changes are spread over the whole image.
            self.write_files((0..changed).map(|index| (index * files / changed + round) % files)).await;
            let logged = self.cluster.agent_log(0).len();
            let (time, uploaded) = self.checkpoint().await?;
            times.push(time);
            uploads.push(uploaded);
            freezes.push(frozen_millis(&self.cluster.agent_log(0)[logged..])?);
        }
        Ok(vec![
            ("Incremental checkpoint, median ms", rank(&mut times, 0.5)),
            ("Incremental checkpoint, most MiB uploaded", rank(&mut uploads, 1.0)),
            ("Incremental checkpoint, median ms frozen", rank(&mut freezes, 0.5)),
            ("Incremental checkpoint, most ms frozen", rank(&mut freezes, 1.0)),
        ])
    }

    async fn cached_starts(&self, rounds: u64) -> anyhow::Result<Figures> {
        let (mut plain, mut cached) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            for (name, times) in [("plain", &mut plain), ("dev", &mut cached)] {
                self.stop(name).await;
                times.push(self.start(name).await?);
            }
        }
        let (plain, cached) = (rank(&mut plain, 0.5), rank(&mut cached, 0.5));
        Ok(vec![
            ("Start without a home, median ms", plain),
            ("Start with a cached home, median ms", cached),
            ("Added by the home, ms", cached - plain),
        ])
    }

    /// Stops a sandbox, and waits until its final checkpoint is recorded.
    async fn stop(&self, name: &str) {
        // `sandkeeper stop` would terminate a sandbox without volumes.
        let request = v1::StopSandboxRequest { r#ref: Some(by_name(name)), ..Default::default() };
        let stopping = self.client.stop(request).await.expect("the sandbox can be stopped").sandbox;
        self.cluster.wait_phase(&stopping.unwrap_or_default().sandbox_id, v1::Phase::Stopped).await;
        if name == "dev" {
            self.cluster.cli("stop dev --wait").await;
        }
    }

    /// Returns the milliseconds from the request to RUNNING.
    async fn start(&self, name: &str) -> anyhow::Result<f64> {
        let began = Instant::now();
        self.client
            .start(v1::StartSandboxRequest { r#ref: Some(by_name(name)), ..Default::default() })
            .await?;
        let running = self.client.wait(by_name(name), [v1::Phase::Running, v1::Phase::Failed]).await?.sandbox;
        ensure!(running.as_ref().is_some_and(|one| one.phase() == v1::Phase::Running), "{running:?}");
        Ok(millis_since(began))
    }
}

/// Returns the milliseconds that a script takes to copy `$0` to `$1`, durably. The copy is removed.
async fn copy(script: &str, source: &Path, output: &Path) -> anyhow::Result<f64> {
    let began = Instant::now();
    let script = format!("{script} && sync \"$1\"");
    let status = Command::new("sh").args(["-c", &script]).args([source, output]).status().await?;
    ensure!(status.success(), "`{script}` failed: {status}");
    let time = millis_since(began);
    tokio::fs::remove_file(output).await?;
    Ok(time)
}

/// The newest value of `frozen_ms` in an agent's log.
fn frozen_millis(log: &str) -> anyhow::Result<f64> {
    let (_, rest) =
        log.rsplit_once("frozen_ms=").context("the agent did not log how long the home was frozen")?;
    Ok(rest.split_whitespace().next().unwrap_or_default().parse()?)
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / MIB as f64
}
