//! Benchmarks Sandkeeper against etcd and Nomad on one machine, and prints the results as Markdown. `docs/reference/benchmarks.md`
//! has a selection.

mod args;
mod certificates;
mod etcd;
mod nomad;
mod ours;
mod parts;
mod progress;
mod section;
mod system;

use std::path::PathBuf;
use std::process::Command;

use anyhow::Context;
use clap::ValueEnum;

use self::args::Args;
use self::parts::Part;
use self::progress::Progress;

/// Benchmark Sandkeeper against etcd and Nomad
///
/// The variables ETCD and NOMAD name those programs if they are not in PATH. Only the part `comparison` needs Nomad.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example: cargo measure-etcd compare creates watch")]
pub struct Cli {
    /// Parts to measure [default: all]
    #[arg(value_enum)]
    parts: Vec<Part>,
    #[command(flatten)]
    args: Args,
    /// Directory for the chart of the part `comparison`
    #[arg(long, value_name = "DIR")]
    images: Option<PathBuf>,
}

pub async fn run(cli: Cli) -> anyhow::Result<()> {
    let parts = if cli.parts.is_empty() { Part::value_variants() } else { &cli.parts };
    let etcd = version(&etcd::program())
        .context("cannot run etcd; install it (Debian: etcd-server), or set ETCD to its path")?;
    let nomad = parts.contains(&Part::Comparison).then(|| version(&nomad::program())).transpose();
    let nomad =
        nomad.context("cannot run Nomad; install it (conda-forge: nomad), or set NOMAD to its path")?;
    // Builds it now, and not during a measurement.
    cluster_tests::binary();
    for part in parts {
        let progress = Progress::start(part.name());
        let section = Box::pin(part.measure(&cli.args, &progress)).await.with_context(|| part.name())?;
        progress.finish();
        print!("{}", section.markdown());
        if let Some(directory) = &cli.images {
            section.write_images(directory).context("cannot write the chart")?;
        }
    }
    if let Some(nomad) = nomad {
        println!("The versions are etcd {etcd} and Nomad {nomad}.");
    }
    Ok(())
}

/// The last word of the first line of `program --version`.
fn version(program: &str) -> anyhow::Result<String> {
    let output = String::from_utf8(Command::new(program).arg("--version").output()?.stdout)?;
    let word = output.lines().next().and_then(|line| line.rsplit(' ').next());
    Ok(word.context("it printed no version")?.trim_start_matches('v').to_owned())
}
