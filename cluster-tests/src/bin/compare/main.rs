//! Sandkeeper beside etcd, in turns, on one machine, and what else is claimed of its speed and size: measured, and written down.
//!
//! ```text
//! cargo run --release -p cluster-tests --features etcd --bin compare                          # everything: about ten minutes
//! cargo run --release -p cluster-tests --features etcd --bin compare -- creates watch         # some parts; the page has the others from before
//! cargo run --release -p cluster-tests --features etcd --bin compare -- --only-page
//! ```
//!
//! Each part leaves what it has found in a file of `--results`, and the page (`docs/benchmarks.md`) is put together from all of them.
//!
//! It needs Debian's `etcd-server` (or any `etcd` in PATH, or ETCD), and `protobuf-compiler` and `libprotobuf-dev` to be built.
#![allow(clippy::print_stdout, reason = "a program that reports")]

mod aims;
mod etcd;
mod findings;
mod machine;
mod ours;
mod page;
mod parts;
mod progress;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::Parser;

use crate::findings::Findings;
use crate::parts::Part;
use crate::progress::Progress;

/// As in `sandkeeper bench`. The callers of both have it, and the scheduler before etcd.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Measure Sandkeeper beside etcd, in turns, and write the page of benchmarks
#[derive(Debug, Parser)]
#[command(name = "compare")]
pub struct Args {
    /// What is measured [default: all of it]
    #[arg(value_enum)]
    parts: Vec<Part>,
    /// How often each is measured, in turns; medians are told
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
    /// How long each work is measured in a round
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Sandboxes, and records of etcd, in the part `million`
    #[arg(long, default_value_t = 1_000_000)]
    records: u64,
    /// Where each part leaves what it has found
    #[arg(long, value_name = "FOLDER", default_value = "target/compare")]
    results: PathBuf,
    /// Where the page is written
    #[arg(long, value_name = "FILE", default_value = "docs/benchmarks.md")]
    page: PathBuf,
    /// Measure nothing: only put the page together
    #[arg(long)]
    only_page: bool,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    let parts: &[Part] = match (args.only_page, args.parts.as_slice()) {
        (true, _) => &[],
        (false, []) => Part::ALL,
        (false, some) => some,
    };
    for part in parts {
        let (progress, began) = (Progress::start(part.name()), Instant::now());
        let mut findings = Findings::new(*part, &args);
        part.measure(&args, &mut findings, &progress).await.with_context(|| part.name())?;
        findings.took_seconds = began.elapsed().as_secs_f64();
        findings.save(&args.results)?;
        progress.finish();
        println!("{}", findings.told());
    }
    let page = page::page(&Findings::load_all(&args.results)?);
    std::fs::write(&args.page, page).with_context(|| format!("writing {}", args.page.display()))?;
    println!("{} is written from what is in {}", args.page.display(), args.results.display());
    Ok(())
}
