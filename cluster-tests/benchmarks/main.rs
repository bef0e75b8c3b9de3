//! All measurements of Sandkeeper, as the subcommands of `cargo measure`. See `docs/develop/testing/measurements.md`.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the program prints reports and progress")]

mod common;
#[cfg(feature = "etcd")]
mod compare;
mod container_start;
mod external;
mod failover;
mod growth;
mod history;
mod recovery;
mod scale;
mod soak;
mod storm;
mod transcript;
mod volumes;

use anyhow::{Context, ensure};
use clap::{Arg, Command, CommandFactory, FromArgMatches, Parser};

use crate::external::{EXTERNAL, External};
use crate::transcript::Transcript;

/// The allocator of the product, whose client generates the load.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EXAMPLES: &str = "\
Examples:
  cargo measure failover --kills 100 --writers 16
  cargo measure soak --help
  cargo measure-etcd compare creates watch
  .ci/run --with vms cargo measure vm-start

SANDKEEPER_TEST_BINARY names the sandkeeper binary to measure. Without it, one is built.
The output is also saved in target/measurements/, with the date, the commit and the CPU.";

const NEEDS_ETCD: &str = "cannot run compare: this build lacks the feature etcd; install protoc \
    (Debian: protobuf-compiler, libprotobuf-dev), and run `cargo measure-etcd compare`";

/// Measure Sandkeeper on this machine
#[derive(Debug, Parser)]
#[command(name = "measure", bin_name = "cargo measure", after_help = EXAMPLES)]
#[command(subcommand_value_name = "NAME", subcommand_help_heading = "Measurements")]
#[command(disable_help_subcommand = true)]
enum Builtin {
    #[cfg(feature = "etcd")]
    Compare(compare::Cli),
    ContainerStart(container_start::Args),
    Failover(failover::Args),
    Growth(growth::Args),
    History(history::Args),
    Recovery(recovery::Args),
    Scale(scale::Args),
    Soak(soak::Args),
    Storm(storm::Args),
    Volumes(volumes::Args),
}

impl Builtin {
    #[tokio::main]
    async fn run(self) -> anyhow::Result<()> {
        match self {
            #[cfg(feature = "etcd")]
            Self::Compare(args) => Box::pin(compare::run(args)).await,
            Self::ContainerStart(args) => Box::pin(container_start::run(args)).await,
            Self::Failover(args) => Box::pin(failover::run(args)).await,
            Self::Growth(args) => Box::pin(growth::run(args)).await,
            Self::History(args) => Box::pin(history::run(args)).await,
            Self::Recovery(args) => Box::pin(recovery::run(args)).await,
            Self::Scale(args) => Box::pin(scale::run(args)).await,
            Self::Soak(args) => Box::pin(soak::run(args)).await,
            Self::Storm(args) => Box::pin(storm::run(args)).await,
            Self::Volumes(args) => Box::pin(volumes::run(args)).await,
        }
    }
}

fn main() -> anyhow::Result<()> {
    let matches = command().get_matches();
    let (name, arguments) = matches.subcommand().context("no measurement is named; see --help")?;
    ensure!(name != "compare" || cfg!(feature = "etcd"), NEEDS_ETCD);
    let transcript = Transcript::start(name)?;
    match EXTERNAL.iter().find(|external| external.name == name) {
        Some(external) => external.run(arguments)?,
        None => Builtin::from_arg_matches(&matches)?.run()?,
    }
    transcript.finish();
    Ok(())
}

fn command() -> Command {
    // Without its feature, `compare` is still listed. It accepts any arguments, so that all lead to the same error.
    let placeholder = Command::new("compare")
        .about("Benchmark Sandkeeper against etcd and Nomad. Run it with `cargo measure-etcd`")
        .disable_help_flag(true)
        .arg(Arg::new("ignored").num_args(0..).allow_hyphen_values(true));
    Builtin::command()
        .subcommands((!cfg!(feature = "etcd")).then_some(placeholder))
        .subcommands(EXTERNAL.iter().map(External::command))
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_command_line_is_well_formed() {
        super::command().debug_assert();
    }
}
