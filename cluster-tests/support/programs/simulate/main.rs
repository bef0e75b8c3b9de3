//! Runs control nodes, agents and clients on one thread in simulated time. See docs/develop/testing/simulator.md.
//!
//! `process`, `world`, `disk`, `sockets`, `network` and `store` model machines. `node`, `agent` and `cluster` put the product on
//! them. `rounds` injects `faults` under the campaign's workload and oracle. `one` runs a seed, and `many` runs a process for each
//! of many seeds.

#![expect(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line program")]

mod agent;
mod cluster;
mod disk;
mod faults;
mod log;
mod many;
mod network;
mod node;
mod one;
mod options;
mod process;
mod report;
mod rounds;
mod scenarios;
mod sockets;
mod store;
mod world;

use std::process::ExitCode;

use anyhow::ensure;
use clap::Parser as _;

use crate::options::Options;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    match run(&Options::parse()) {
        Ok(passed) => ExitCode::from(u8::from(!passed)),
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::from(2)
        }
    }
}

fn run(options: &Options) -> anyhow::Result<bool> {
    if options.planted_bugs || options.run.bug.is_some() {
        ensure!(
            cfg!(feature = "planted-bugs"),
            "this build has no planted bugs; build it with `--profile simulation --features planted-bugs`"
        );
    }
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    if options.planted_bugs {
        return runtime()?.block_on(many::find_planted_bugs(options));
    }
    if options.seeds.is_some() || options.operations.is_some() || options.twice {
        return runtime()?.block_on(many::run_seeds(options));
    }
    let report = one::run(options)?;
    if options.json {
        println!("{}", serde_json::to_string(&report)?);
    } else if let Some(violation) = &report.violation {
        println!("{}\nVIOLATION: {violation}", report.timeline.join("\n"));
        println!("trace {}\nreplay: {}", report.trace, options.run.replay_command());
    } else {
        println!("{}\ntrace {}", report.totals, report.trace);
    }
    Ok(report.violation.is_none())
}
