//! Explains a failed step by a limit of its sandbox, if there is evidence that the step ran into it. Everything here
//! blocks.

use std::collections::VecDeque;

use sandkeeper_agent_base::spec::SandboxSpec;
use sandkeeper_agent_base::userns::IdMap;
use sandkeeper_agent_shim::cgroup::Group;
use sandkeeper_system::unix_time;

use crate::runtime::oci::Containers;

/// How much of the end of a step's output is searched.
const KEPT_BYTES: usize = 64 << 10;
/// What C libraries, language runtimes and package managers print without a network, in lower case.
const NETWORK_ERRORS: &[&str] = &[
    "bad address '",
    "can't connect",
    "connection refused",
    "connection timed out",
    "could not connect",
    "could not resolve host",
    "couldn't connect",
    "couldn't resolve host",
    "dial tcp",
    "dns error",
    "eai_again",
    "econnrefused",
    "enetunreach",
    "enotfound ",
    "etimedout",
    "failed to connect",
    "failure in name resolution",
    "failure resolving",
    "getaddrinfo",
    "name or service not known",
    "network is unreachable",
    "network unreachable",
    "no route to host",
    "temporary error (try again",
    "unable to resolve host",
    "unknownhost",
    // `apt-get update` succeeds without a network, so a later step fails.
    "unable to locate package",
];
/// What programs print for a user ID that has no mapping.
const ID_ERRORS: &[&str] =
    &["chown", "ownership", "setegid", "seteuid", "setgid", "setgroups", "setresuid", "setuid", "set groups"];

/// The observations of one build step, from which its failure is diagnosed.
pub(super) struct Evidence<'a> {
    containers: &'a Containers,
    sandbox: &'a SandboxSpec,
    /// In Unix nanoseconds.
    started: i64,
    earlier_oom_kills: u64,
    output: VecDeque<u8>,
}

impl<'a> Evidence<'a> {
    pub(super) fn begin(containers: &'a Containers, sandbox: &'a SandboxSpec) -> Self {
        Self {
            containers,
            sandbox,
            started: unix_time::now_nanos(),
            earlier_oom_kills: oom_kills(containers, sandbox),
            output: VecDeque::new(),
        }
    }

    pub(super) fn add_output(&mut self, bytes: &[u8]) {
        self.output.extend(bytes);
        self.output.drain(..self.output.len().saturating_sub(KEPT_BYTES));
    }

    /// Returns hints on why the step failed. `network`: the step had the sandbox's network.
    pub(super) fn hints(mut self, network: bool) -> Vec<String> {
        let Self { containers, sandbox, .. } = self;
        if oom_kills(containers, sandbox) > self.earlier_oom_kills {
            return vec![match sandbox.memory_bytes >> 20 {
                0 => "the agent's machine ran out of memory".to_owned(),
                limit => {
                    format!("the step ran out of memory (limit {limit} MiB); raise the build's memory limit")
                }
            }];
        }
        let output = String::from_utf8_lossy(self.output.make_contiguous()).to_lowercase();
        let mentions = |errors: &[&str]| errors.iter().any(|error| output.contains(error));
        let networks = &containers.shims.guards.networks;
        let mut hints = Vec::new();
        if network {
            let limitation =
                || mentions(NETWORK_ERRORS).then(|| networks.egress_limitation(sandbox)).flatten();
            hints.extend(networks.refusals_since(sandbox, self.started).or_else(limitation));
        }
        if containers.ids == IdMap::Rootless(1) && mentions(ID_ERRORS) {
            hints.push(
                "the agent has no range of user IDs, which apt, chown and USER need; install the package uidmap, and give \
                 the agent's user ranges in /etc/subuid and /etc/subgid".to_owned());
        }
        hints
    }
}

fn oom_kills(containers: &Containers, sandbox: &SandboxSpec) -> u64 {
    let groups = containers.shims.hierarchy.memory_groups(&sandbox.sandbox_id);
    // runc gives each step a nested group, and version 1 of control groups counts a kill only there.
    let entries = groups.iter().filter_map(|group| group.path.read_dir().ok()).flatten().flatten();
    let nested = entries
        .map(|entry| entry.path())
        .filter(|path| path.is_dir())
        .map(|path| Group { path, settings: Vec::new() }.oom_kills());
    groups.iter().map(Group::oom_kills).chain(nested).sum()
}
