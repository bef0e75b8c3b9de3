//! The measurements that run in another process: scripts, tests named `measure_*`, and Cargo benchmarks.

use std::env;
use std::io::{self, BufRead, BufReader, Write};
use std::path;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use clap::{Arg, ArgMatches};
use cluster_tests::{binary, cargo};

use crate::common::repository;

/// A subcommand that runs another program.
pub struct External {
    pub name: &'static str,
    about: &'static str,
    /// The end of its `--help`.
    details: &'static str,
    runner: Runner,
}

#[derive(Clone, Copy)]
enum Runner {
    /// A file in `scripts/`, and the name of its arguments if it takes any.
    Shell(&'static str, Option<&'static str>),
    /// A file in `scripts/`, and the name of its arguments.
    Python(&'static str, &'static str),
    /// A test in `tests/cluster`.
    ClusterTest(&'static str),
    /// A package, and one of its unit tests.
    UnitTest(&'static str, &'static str),
    /// A package, and one of its Cargo benchmarks.
    Bench(&'static str, &'static str),
}

pub const EXTERNAL: &[External] = &[
    External {
        name: "cpu-share",
        about: "Measure the CPU time of a fully reserved sandbox beside 20 busy, overcommitted ones",
        details: "The sandboxes reserve two CPUs. Needs root, loop devices, crun, nft, iproute2 and busybox.\n\n\
            Example: .ci/run --with containers cargo measure cpu-share",
        runner: Runner::ClusterTest("measure_the_cpu_share_beside_busy_neighbours"),
    },
    External {
        name: "docker-start",
        about: "Measure the start of the template docker, with and without a warm instance",
        details: "Needs root, loop devices, crun, nft, iproute2, busybox, openssl, Node.js, zstd, docker-registry \
            and debootstrap.\n\nExample: .ci/run --with containers cargo measure docker-start",
        runner: Runner::ClusterTest("measure_docker_start_latency"),
    },
    External {
        name: "egress-proxy",
        about: "Measure the egress proxy's latency and throughput against plain NAT",
        details: "Needs root, crun, nft, iproute2 and curl.\n\n\
            Example: .ci/run --with network cargo measure egress-proxy",
        runner: Runner::ClusterTest("measure_the_proxy_beside_plain_nat"),
    },
    External {
        name: "fairness",
        about: "Measure one namespace's creates under another's flood, in an open cluster",
        details: "Other binaries take turns with the measured one. The variables ROUNDS (5) and CALLERS (256) set \
            the size, and PORT (12200) is the first of 30 ports. Needs jq.\n\n\
            Example: ROUNDS=3 cargo measure fairness",
        runner: Runner::Shell("fairness.sh", Some("OTHER_BINARY")),
    },
    External {
        name: "first-cell",
        about: "Measure the code interpreter's time from a create to the result of a cell",
        details: "Needs root, crun, debootstrap and Python with the pinned packages.\n\n\
            Example: .ci/run --with frameworks cargo measure first-cell",
        runner: Runner::ClusterTest("measure_first_cell_latency"),
    },
    External {
        name: "gateway-latency",
        about: "Measure a warm create through E2B's SDK, and the latency that the gateway adds",
        details: "Times 100 creates with their first command. Then makes two calls 500 times each, over gRPC and \
            through the gateway in turns. Needs root, loop devices, crun, bash-static and Python with the pinned \
            packages.\n\nExample: .ci/run --with clients cargo measure gateway-latency",
        runner: Runner::ClusterTest("measure_gateway_latency"),
    },
    External {
        name: "history-index",
        about: "Measure history lookups in a million events, without a cluster",
        details: "Takes minutes.\n\nExample: cargo measure history-index",
        runner: Runner::UnitTest("sandkeeper-control-api", "measure_history_lookup_in_a_million_events"),
    },
    External {
        name: "idle-containers",
        about: "Measure a command among 2,000 idle containers against one on an empty agent",
        details: "SANDKEEPER_TEST_CONTAINERS sets another number. Needs root, loop devices, crun, nft, iproute2 and \
            busybox.\n\nExample: .ci/run --with containers cargo measure idle-containers",
        runner: Runner::ClusterTest("measure_a_command_among_idle_containers"),
    },
    External {
        name: "images",
        about: "Measure image builds against buildah, and first starts against ctr",
        details: "The variables SIZES (\"50 500\", in MiB) and ROUNDS (3) set the size, and PORT (12100) is the \
            first of 60 ports. Needs root and Debian's buildah, busybox-static, containerd, crun, docker-registry, \
            skopeo and time.\n\nExample: SIZES=500 ROUNDS=2 cargo measure images",
        runner: Runner::Shell("images.sh", None),
    },
    External {
        name: "images-on-demand",
        about: "Measure first starts and disk space of large images, on demand and unpacked whole",
        details: "The agent is behind a link of 100 Mbit/s and 20 ms. An older binary, if given, runs the agent that unpacks \
            whole. The variables IMAGES (50) and ROUNDS (3) set the size. Needs root, crun, umoci, skopeo, docker-registry, \
            debootstrap, OpenSSH's client, and Python with the pinned packages.\n\n\
            Example: .ci/run --with builds cargo measure images-on-demand",
        runner: Runner::Python("slow-networks/on_demand.py", "OLD_BINARY"),
    },
    External {
        name: "large-file",
        about: "Measure the transfer of a large file through the gateway, and the gateway's memory",
        details: "SANDKEEPER_TEST_UPLOAD_MIB (1024) sets the size. Needs root, loop devices, crun and \
            bash-static.\n\nExample: .ci/run --with clients cargo measure large-file",
        runner: Runner::ClusterTest("measure_a_large_file_passes_the_gateway_in_bounded_memory"),
    },
    External {
        name: "log-store",
        about: "Measure appends to the log store against a preallocated file",
        details: "The file has one fdatasync for all waiting writers. `-- --help` lists the flags.\n\n\
            Example: cargo measure log-store --writers 256 --noise 256",
        runner: Runner::Bench("sandkeeper-control-log", "log"),
    },
    External {
        name: "long-log",
        about: "Measure a node's startup, snapshots and purging with a million log entries",
        details: "Takes minutes. SANDKEEPER_ENTRIES sets another number of entries.\n\n\
            Example: SANDKEEPER_ENTRIES=100000 cargo measure long-log",
        runner: Runner::UnitTest("sandkeeper-control-consensus", "measure_a_start_with_a_million_entries"),
    },
    External {
        name: "record-sizes",
        about: "Measure the memory that a sandbox and a request take in the state",
        details: "SANDKEEPER_RECORDS (20000) sets the number of records.\n\nExample: cargo measure record-sizes",
        runner: Runner::UnitTest("sandkeeper-statemachine", "measure_memory_per_record"),
    },
    External {
        name: "releases",
        about: "Measure the create rate against that of an older binary",
        details: "Takes one binary. The variables ROUNDS (9) and CALLERS (\"1 256\") set the size, and PORT \
            (27400) is the first of 30 ports. Needs jq.\n\n\
            Example: ROUNDS=11 cargo measure releases /usr/bin/sandkeeper",
        runner: Runner::Shell("releases.sh", Some("OLD_BINARY")),
    },
    External {
        name: "saves",
        about: "Measure suspends and resumes of a container with saved memory",
        details: "Other binaries take turns with the measured one. The variables ROUNDS (7) and MIB (512) set the size. \
            Needs root, loop devices, criu, crun, nft, iproute2, busybox, and Python with the pinned packages.\n\n\
            Example: .ci/run --with vms cargo measure saves",
        runner: Runner::Python("containers/saves.py", "OTHER_BINARY"),
    },
    External {
        name: "slow-networks",
        about: "Measure a secured cluster on a network with delays, rate limits and queues",
        details: "\
Parts [default: all, in about 10 minutes]:
  agent      Round trips to the agent, for E2B's commands and files
  nodes      Round trips between control nodes, for a preview and an SSH login
  uploads    cp, E2B and SSH on a long link, relative to OpenSSH
  fairness   The slowdown of another user's command while downloads fill the nodes' links
  elections  New Raft terms during such downloads
  busy-cpus  Pulls of images against plain copies, while the CPUs are overloaded ten times

Needs root, crun, busybox-static, iproute2, OpenSSH's client and server, and Python with the pinned packages.

Example: .ci/run --with network cargo measure slow-networks fairness elections",
        runner: Runner::Python("slow-networks/main.py", "PART"),
    },
    External {
        name: "ssh-login",
        about: "Measure SSH logins to a warm and a running box against a local sshd",
        details: "Times 30 logins to each, in turns. Needs root, loop devices, containerd, bash-static, and \
            OpenSSH's client and server. SANDKEEPER_TEST_SSHD (/usr/sbin/sshd) is the server's absolute path.\n\n\
            Example: .ci/run --with clients cargo measure ssh-login",
        runner: Runner::ClusterTest("measure_ssh_login_latency"),
    },
    External {
        name: "state-machine",
        about: "Measure deciding, decoding and applying entries, and writing and reading snapshots",
        details: "`-- --help` lists the flags.\n\n\
            Example: cargo measure state-machine --entries 1000000 --live 100000 --agents 10000",
        runner: Runner::Bench("sandkeeper-statemachine", "core"),
    },
    External {
        name: "streams",
        about: "Measure the CPU time of a command's output and input against five plain relays",
        details: "Other binaries take turns with the measured one. The variables ROUNDS (7) and MIB (2048) set the size. \
            Needs root, loop devices, crun, nft, iproute2, busybox, and Python with the pinned packages.\n\n\
            Example: .ci/run --with containers cargo measure streams",
        runner: Runner::Python("containers/streams.py", "OTHER_BINARY"),
    },
    External {
        name: "templates",
        about: "Build and start a thousand templates with E2B's SDK",
        details: "SANDKEEPER_TEST_TEMPLATES sets another number. Needs root, crun and Python with the pinned \
            packages.\n\nExample: .ci/run --with builds cargo measure templates",
        runner: Runner::ClusterTest("measure_a_namespace_holds_a_thousand_built_templates"),
    },
    External {
        name: "vm-start",
        about: "Measure boots, golden snapshots and resumes of a virtual machine against bare QEMU",
        details: "Needs root, loop devices, containerd, busybox and QEMU.\n\n\
            Example: .ci/run --with vms cargo measure vm-start",
        runner: Runner::ClusterTest("measure_vm_start_latency"),
    },
];

impl External {
    pub fn command(&self) -> clap::Command {
        let value_name = match self.runner {
            Runner::Shell(_, value_name) => value_name,
            Runner::Python(_, value_name) => Some(value_name),
            Runner::Bench(..) => Some("FLAG"),
            Runner::ClusterTest(_) | Runner::UnitTest(..) => None,
        };
        let has_flags = matches!(self.runner, Runner::Bench(..));
        let arguments = value_name
            .map(|name| Arg::new("arguments").value_name(name).num_args(1..).allow_hyphen_values(has_flags));
        clap::Command::new(self.name).about(self.about).after_help(self.details).args(arguments)
    }

    pub fn run(&self, matches: &ArgMatches) -> anyhow::Result<()> {
        let arguments = matches.try_get_raw("arguments").ok().flatten().into_iter().flatten();
        let scripts = repository().join("cluster-tests/benchmarks/scripts");
        match self.runner {
            Runner::Shell(file, _) => {
                run(with_binary(&mut Command::new(scripts.join(file)))?.args(arguments))
            }
            Runner::Python(file, _) => {
                let mut python =
                    Command::new(env::var_os("SANDKEEPER_TEST_PYTHON").unwrap_or_else(|| "python3".into()));
                // The script shares its cluster and its network with the tests of proxies.
                python.env("PYTHONPATH", repository().join("cluster-tests/tests/scripts/proxies"));
                run(with_binary(&mut python)?.arg(scripts.join(file)).args(arguments))
            }
            // These tests only drive the measured binary, so they reuse the debug build.
            Runner::ClusterTest(test) => run_test(
                with_binary(&mut cargo_in("test", "cluster-tests"))?.args(["--test", "cluster"]),
                test,
            ),
            Runner::UnitTest(package, test) => {
                let profile = if cfg!(debug_assertions) { "test" } else { "release" };
                run_test(cargo_in("test", package).args(["--lib", "--profile", profile]), test)
            }
            Runner::Bench(package, bench) => {
                run(cargo_in("bench", package).args(["--bench", bench, "--"]).args(arguments))
            }
        }
    }
}

fn cargo_in(subcommand: &str, package: &str) -> Command {
    let mut command = cargo();
    command
        .args([subcommand, "--locked", "--package", package, "--manifest-path"])
        .arg(repository().join("Cargo.toml"));
    command
}

/// Passes the measured binary to a command. The path is absolute, because tests run in another directory.
fn with_binary(command: &mut Command) -> io::Result<&mut Command> {
    Ok(command.env("SANDKEEPER_TEST_BINARY", path::absolute(binary())?))
}

fn run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().to_owned();
    let status =
        command.stdin(Stdio::null()).status().with_context(|| format!("cannot run {}", program.display()))?;
    ensure!(status.success(), "{} failed with {status}", program.display());
    Ok(())
}

/// Runs one ignored test. Cargo also succeeds if no test has that name, so this reads the test count from the output.
fn run_test(command: &mut Command, test: &str) -> anyhow::Result<()> {
    command.args(["--", "--ignored", "--nocapture", "--quiet", test]);
    let mut child =
        command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cannot run cargo")?;
    let mut ran = false;
    for line in BufReader::new(child.stdout.take().context("cargo has no output")?).split(b'\n') {
        let line = line?;
        ran |= line.starts_with(b"test result: ok. 1 passed");
        writeln!(io::stdout(), "{}", String::from_utf8_lossy(&line))?;
    }
    ensure!(child.wait()?.success(), "the test {test} failed or does not build");
    ensure!(ran, "no test ran: expected exactly one ignored test named {test}");
    Ok(())
}
