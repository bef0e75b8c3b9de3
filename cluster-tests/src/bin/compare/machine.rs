//! Describes the hardware and the software versions of a measurement.

use std::fs;
use std::process::Command;

use crate::etcd;

/// One line with this machine's CPUs, memory and kernel, and the versions of Sandkeeper and etcd.
pub fn describe() -> String {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from);
    let model = field("/proc/cpuinfo", "model name").unwrap_or_else(|| "unknown".to_owned());
    let kib =
        field("/proc/meminfo", "MemTotal").and_then(|value| value.split(' ').next()?.parse::<u64>().ok());
    let gib = kib.unwrap_or(0) >> 20;
    let kernel = first_line("uname", &["-r"]);
    let commit = first_line("git", &["describe", "--always", "--dirty"]);
    let etcd = first_line(&etcd::program(), &["--version"]).replace("etcd Version: ", "");
    format!("{cpus} CPUs ({model}), {gib} GiB, Linux {kernel}, commit {commit}, etcd {etcd}")
}

/// The value of the first `name: value` line in a file.
fn field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let (_, value) = text.lines().find(|line| line.starts_with(name))?.split_once(':')?;
    Some(value.trim().to_owned())
}

/// The first line of a program's output.
fn first_line(program: &str, arguments: &[&str]) -> String {
    let output = Command::new(program).args(arguments).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
    text.lines().next().unwrap_or("unknown").to_owned()
}
