//! Life cycles at full speed, for longer than request IDs are retained.
//!
//! The run consists of intervals of a tenth of the retention, so a short retention scales all of it down.

use std::time::Duration;

use anyhow::{Context, ensure};
use cluster_tests::{bytes_in, peak_resident_bytes, scrape, shell};
use sandkeeper_client::v1;
use sandkeeper_load::{Found, Load, Target, Work, connections};
use tokio::time::{Instant, sleep_until, timeout};

use super::{Args, STUCK, Soak, plain};

/// Memory is compared between two windows of this many intervals: the last ones, and those after [`WARM_UP`].
const WINDOW: usize = 5;
/// The request table stops growing after ten intervals, and its snapshots a little later.
const WARM_UP: usize = 12;
/// What a process may grow by beyond a quarter, in bytes. A node's log database alone varies by 24 MiB.
const SLACK: u64 = 32 << 20;

impl Soak {
    /// Fails after a failed call, a retry that is no duplicate, or memory that keeps growing.
    pub(crate) async fn sustain(&mut self, args: &Args, duration: Duration) -> anyhow::Result<()> {
        self.bar.finish_and_clear();
        let interval = Duration::from_secs(args.request_retention) / 10;
        let intervals = duration.div_duration_f64(interval).ceil() as u32;
        let probe = v1::CreateSandboxRequest { request_id: "probe".into(), ..shell("probe", "sleep 600") };
        let raw = self.cluster.raw(0);
        let first = raw.sandboxes().create_sandbox(probe.clone()).await?.into_inner();
        let id = first.sandbox.context("the create response has no sandbox")?.sandbox_id;
        plain::finish(&raw, std::slice::from_ref(&id)).await?;

        let (began, age) = (Instant::now(), interval * intervals.min(9));
        let retry = async {
            sleep_until(began + age).await;
            anyhow::Ok(raw.sandboxes().create_sandbox(probe).await.context("the retry failed")?.into_inner())
        };
        let load = Box::pin(self.intervals(args, began, interval, intervals));
        let (mut faults, again) = tokio::try_join!(load, retry)?;
        if again.duplicate && again.sandbox.is_some_and(|sandbox| sandbox.sandbox_id == id) {
            println!("A retry after {age:?} and a leader change was a duplicate.");
        } else {
            faults.push(format!("a retry after {age:?} was executed again"));
        }
        let peaks = self.processes().into_iter().map(|(_, pid)| peak_resident_bytes(pid));
        println!("Peak resident MiB:{}", mebibytes(peaks));
        ensure!(faults.is_empty(), "{}", faults.join("; "));
        self.restart_follower().await;
        Ok(())
    }

    /// Runs the load, prints a line for each interval, and returns the faults.
    async fn intervals(
        &self,
        args: &Args,
        began: Instant,
        interval: Duration,
        intervals: u32,
    ) -> anyhow::Result<Vec<String>> {
        let (cluster, callers) = (&self.cluster, u16::try_from(args.concurrency).context("--concurrency")?);
        let nodes = cluster.nodes.len();
        let firsts = (0..connections(callers, nodes)).map(|number| number % nodes);
        let client = |first| cluster.client_of(&(first..nodes).chain(0..first).collect::<Vec<_>>());
        let target = Target::new(firsts.clone().map(client).collect(), String::new());
        let raws: Vec<_> = firsts.map(|node| cluster.raw(node)).collect();
        let names: Vec<_> = self.processes().into_iter().map(|(name, _)| name).collect();
        let columns = names.iter().map(|name| format!("{name:>6}")).collect::<Vec<_>>().concat();
        println!("{:61} |{:>24} |{:>24}", "", "resident MiB", "disk MiB");
        println!("second  cycles/s  p99 ms  failed  requests  table MiB  leader |{columns} |{columns}");
        let (mut faults, mut memory, mut done) = (Vec::new(), Vec::<Vec<u64>>::new(), 0_u64);
        for number in 1..=intervals {
            if number == intervals.min(9).div_ceil(2) {
                cluster.make_leader(cluster.follower().await).await;
            }
            let duration = (began + interval * number).saturating_duration_since(Instant::now());
            let load = Load { callers, duration, rate: None };
            let round = async {
                if args.plain {
                    plain::run(raws.clone(), load).await
                } else {
                    Ok(Work::Cycle.run(&target, load, 1).await?)
                }
            };
            let found =
                timeout(duration + STUCK, Box::pin(round)).await.context("a life cycle is stuck")??;
            memory.push(self.print_interval(began, &found).await?);
            done += found.done;
            for (code, count) in found.errors {
                faults.push(format!("{count} calls of interval {number} failed with {code}"));
            }
        }
        println!("{done} life cycles, {:.0} a second.", done as f64 / began.elapsed().as_secs_f64());
        if memory.len() < WARM_UP + 2 * WINDOW {
            println!("The run is too short to show whether memory levels off.");
            return Ok(faults);
        }
        for (index, name) in names.iter().enumerate() {
            let level =
                |from: usize| memory[from..from + WINDOW].iter().map(|all| all[index]).min().unwrap_or(0);
            let (warm, last) = (level(WARM_UP), level(memory.len() - WINDOW));
            if last > warm + warm / 4 + SLACK {
                faults.push(format!(
                    "{name} grew from {} to {} MiB after the warm-up",
                    warm >> 20,
                    last >> 20
                ));
            }
        }
        Ok(faults)
    }

    /// Returns the resident bytes of each process.
    async fn print_interval(&self, began: Instant, found: &Found) -> anyhow::Result<Vec<u64>> {
        let cluster = &self.cluster;
        let leader = &cluster.nodes[cluster.wait_leader().await];
        let metrics = scrape(&leader.http).await.map_err(anyhow::Error::msg)?;
        // Earlier releases do not report the table's bytes.
        let gauge = |name: &str| metrics.get(name).copied().unwrap_or(f64::NAN);
        let resident: Vec<_> = self.samples().iter().map(|sample| sample.resident_bytes).collect();
        let nodes = cluster.nodes.iter().map(|node| bytes_in(&node.data_dir));
        let disk = nodes.chain(cluster.agents.iter().map(|agent| bytes_in(&agent.data_dir)));
        println!(
            "{:6}{:10.0}{:8}{:8}{:10}{:11.0}{:>8} |{} |{}",
            began.elapsed().as_secs(),
            found.done as f64 / found.took.as_secs_f64(),
            found.latency.value_at_quantile(0.99) / 1_000,
            found.errors.values().sum::<u64>(),
            gauge("sandkeeper_requests_remembered"),
            gauge("sandkeeper_request_table_bytes") / (1024.0 * 1024.0),
            leader.name,
            mebibytes(resident.iter().copied()),
            mebibytes(disk),
        );
        Ok(resident)
    }

    /// Measures a start with a full request table.
    async fn restart_follower(&mut self) {
        let follower = self.cluster.follower().await;
        self.cluster.kill_node(follower);
        let began = Instant::now();
        self.cluster.start_node(follower);
        self.cluster.wait_ready().await;
        println!("A killed follower was ready again after {:.1?}.", began.elapsed());
        self.cluster.assert_nobody_diverged();
    }
}

fn mebibytes(sizes: impl Iterator<Item = u64>) -> String {
    sizes.map(|bytes| format!("{:6}", bytes >> 20)).collect::<Vec<_>>().concat()
}
