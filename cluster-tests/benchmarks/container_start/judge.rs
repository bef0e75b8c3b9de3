//! Times judge jobs through the client library, in turns with bubblewrap.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster_tests::{by_id, quantile};
use sandkeeper_client::{Client, v1};
use test_containerd::BUSYBOX;

use super::bare::Bundle;
use super::commands::{REST, time};
use super::{WARM_UP, claims, idle, percentiles};
use crate::common::until_gone;

/// Enough for a job with cases to claim a warm instance.
const TEMPLATE_MEMORY: i64 = 1 << 30;
/// The iterations from which those of one second are estimated.
const TRIAL_ITERATIONS: f64 = 1e6;

pub async fn measure(client: &Client, rounds: usize) -> anyhow::Result<()> {
    let resources = Some(v1::Resources { memory_bytes: Some(TEMPLATE_MEMORY), cpu_millis: None });
    let spec = v1::CreateSandboxRequest { resources, network: v1::NetworkMode::None.into(), ..idle("") };
    claims::create_template(client, spec).await?;
    let bundle = Bundle::new()?;
    whole_jobs(client, &bundle, rounds).await?;
    many_cases(client, &bundle, rounds.div_ceil(10)).await?;
    variation(client, &bundle, rounds).await
}

async fn whole_jobs(client: &Client, bundle: &Bundle, rounds: usize) -> anyhow::Result<()> {
    let kinds = [
        ("cold", cold(), 0),
        ("warm", warm(), 0),
        ("cold, with one case", cold(), 1),
        ("warm, with one case", warm(), 1),
    ];
    let (mut ours, mut theirs) = (<[Vec<Duration>; 4]>::default(), Vec::new());
    for _ in 0..WARM_UP + rounds {
        for ((_, sandbox, cases), times) in kinds.iter().zip(&mut ours) {
            times.push(run(client, sandbox.clone(), echo(*cases)).await?.0);
        }
        theirs.push(time(bundle.bubblewrap(), 6)?);
    }
    let [start, p90] = percentiles(&theirs);
    println!("A start of bwrap after a pause: {start:.1} ms at p50, {p90:.1} ms at p90.");
    for ((name, ..), times) in kinds.iter().zip(ours) {
        let [p50, p90] = percentiles(&times);
        println!("A trivial job, {name}: {p50:.1} ms at p50, {p90:.1} ms at p90, {:.2} starts.", p50 / start);
    }
    Ok(())
}

async fn many_cases(client: &Client, bundle: &Bundle, rounds: usize) -> anyhow::Result<()> {
    let mut times = <[Vec<Duration>; 3]>::default();
    for _ in 0..WARM_UP + rounds {
        times[0].push(run(client, cold(), echo(100)).await?.0);
        times[1].push(run(client, cold(), echo(1_000)).await?.0);
        times[2]
            .push((0..100).map(|_| time(bundle.bubblewrap(), 6)).sum::<anyhow::Result<Duration>>()? / 100);
    }
    let [hundred, thousand, start] = times.map(|times| percentiles(&times)[0]);
    let case = (thousand - hundred) / 900.0;
    println!("A start of bwrap in a series: {start:.2} ms.");
    println!("A further trivial case: {case:.2} ms, {:.2} starts.", case / start);
    println!(
        "100 cases: {hundred:.0} ms. 1,000 cases: {thousand:.0} ms, {:.2} times as long.",
        thousand / hundred
    );
    Ok(())
}

/// Runs a fixed amount of work. Its times under bubblewrap show how steady the machine is.
async fn variation(client: &Client, bundle: &Bundle, rounds: usize) -> anyhow::Result<()> {
    let script = |iterations: f64| format!(r#"BEGIN {{ while (i < {iterations:.0}) i++; print "hello" }}"#);
    let bare = |script: &str| time(bundle.bubblewrap_with(&["/busybox", "awk", script]), 6);
    let script = script(TRIAL_ITERATIONS / bare(&script(TRIAL_ITERATIONS))?.as_secs_f64());
    let task = v1::JobTask { command: vec!["awk".to_owned(), script.clone()], pin_cpu: true, ..echo(1) };
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let cpu_time =
            run(client, cold(), task.clone()).await?.1.cpu_time.context("no CPU time was measured")?;
        ours.push(Duration::try_from(cpu_time)?.as_secs_f64());
        theirs.push(bare(&script)?.as_secs_f64());
    }
    for (name, mut times) in [("CPU time, pinned", ours), ("Wall time under bwrap", theirs)] {
        times.sort_unstable_by(f64::total_cmp);
        let mean = times.iter().sum::<f64>() / rounds as f64;
        let variance = times.iter().map(|time| (time - mean).powi(2)).sum::<f64>() / rounds as f64;
        println!(
            "{name}, {rounds} runs: {:.3} s at p50, from {:.3} to {:.3} s, standard deviation {:.1}%.",
            quantile(&times, 0.5),
            times[0],
            times[rounds - 1],
            variance.sqrt() / mean * 100.0
        );
    }
    Ok(())
}

fn cold() -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest {
        image: BUSYBOX.to_owned(),
        network: v1::NetworkMode::None.into(),
        ..Default::default()
    }
}

fn warm() -> v1::CreateSandboxRequest {
    v1::CreateSandboxRequest { template: claims::TEMPLATE.to_owned(), ..Default::default() }
}

fn echo(cases: usize) -> v1::JobTask {
    let expected_output = Some(v1::JobData { content: "hello".into(), blob: None });
    let cases = vec![v1::JobCase { expected_output, ..Default::default() }; cases];
    v1::JobTask { command: vec!["echo".into(), "hello".into()], cases, ..Default::default() }
}

/// Times a job from its submission to its result, and then waits until the agent is idle again.
async fn run(
    client: &Client,
    mut sandbox: v1::CreateSandboxRequest,
    task: v1::JobTask,
) -> anyhow::Result<(Duration, v1::JobResult)> {
    let (cases, is_warm) = (task.cases.len(), !sandbox.template.is_empty());
    sandbox.resources =
        (cases > 0).then_some(v1::Resources { memory_bytes: Some(256 << 20), cpu_millis: None });
    let request = v1::SubmitJobRequest { sandbox: Some(sandbox), task: Some(task), ..Default::default() };
    let hits = claims::full_pool(client).await.hits;
    let began = Instant::now();
    let mut job = client.submit_job(request).await?.job.unwrap_or_default();
    while job.result.is_none() {
        let request = v1::GetJobRequest { job_id: job.job_id, wait: true, read: None };
        job = client.get_job(request).await?.job.unwrap_or_default();
    }
    let took = began.elapsed();
    let result = job.result.unwrap_or_default();
    let passed =
        result.summary.map_or(result.stdout == "hello\n", |summary| summary.accepted as usize == cases);
    ensure!(passed, "a job failed: {:?} {} {:?}", result.status(), result.error, result.summary);
    until_gone(client, by_id(&job.job_id)).await?;
    let claimed = claims::full_pool(client).await.hits > hits;
    ensure!(claimed == is_warm, "a job started cold, although the pool was full");
    tokio::time::sleep(REST).await;
    Ok((took, result))
}
