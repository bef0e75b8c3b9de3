//! Applies the seccomp profile of containers to runs.
//!
//! Loading the whole profile takes as long as the rest of a run. So the runner loads it once, with the few calls that it
//! needs itself, and each command adds a short filter that removes those.

use std::collections::BTreeMap;

use nix::errno::Errno;
use oci_spec::runtime::{LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompOperator};
use seccompiler::{
    BpfProgram, Error, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, apply_filter,
};
use syscalls::Sysno;

/// For each call, the alternatives that match it. A call without alternatives always matches.
type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// The calls of the runner. `clone3` is here because a C library needs ENOSYS for it, which only the second filter gives.
const RUNNER_CALLS: [Sysno; 4] = [Sysno::mount, Sysno::setns, Sysno::unshare, Sysno::clone3];

/// The second filter.
pub(super) struct RunFilter {
    unpinned: BpfProgram,
    pinned: BpfProgram,
}

impl RunFilter {
    pub(super) fn apply(&self, is_pinned: bool) -> Result<(), Error> {
        apply_filter(if is_pinned { &self.pinned } else { &self.unpinned })
    }
}

/// Filters the calling process. Programs of another architecture, such as 32-bit ones, are killed.
pub(super) fn install(profile: &LinuxSeccomp) -> Result<RunFilter, Error> {
    let mut denied: Rules = RUNNER_CALLS.map(|call| (call.id().into(), Vec::new())).into();
    let mut allowed = denied.clone();
    let allowing =
        profile.syscalls().iter().flatten().filter(|rule| rule.action() == LinuxSeccompAction::ScmpActAllow);
    for rule in allowing {
        // The profile also names the calls of other architectures.
        for call in rule.names().iter().filter_map(|name| parse(name)) {
            let alternatives = allowed.entry(call.id().into()).or_default();
            if let Some(arguments) = rule.args() {
                alternatives
                    .push(SeccompRule::new(arguments.iter().map(condition).collect::<Result<_, _>>()?)?);
            }
        }
    }
    apply_filter(&compile(allowed, SeccompAction::Allow, SeccompAction::Errno(Errno::EPERM as u32))?)?;

    let deny = |rules| compile(rules, SeccompAction::Errno(Errno::ENOSYS as u32), SeccompAction::Allow);
    // A command that runs as root could otherwise lower the limits of its process 1.
    let of_init = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, 1)?;
    denied.insert(Sysno::prlimit64.id().into(), vec![SeccompRule::new(vec![of_init])?]);
    let unpinned = deny(denied.clone())?;
    denied.insert(Sysno::sched_setaffinity.id().into(), Vec::new());
    Ok(RunFilter { unpinned, pinned: deny(denied)? })
}

/// The library calls `newfstatat` by its generic name on Arm.
fn parse(name: &str) -> Option<Sysno> {
    name.parse().ok().or_else(|| name.strip_prefix("new")?.parse().ok())
}

fn condition(argument: &LinuxSeccompArg) -> Result<SeccompCondition, Error> {
    let value = argument.value();
    let (operator, value) = match argument.op() {
        LinuxSeccompOperator::ScmpCmpEq => (SeccompCmpOp::Eq, value),
        LinuxSeccompOperator::ScmpCmpNe => (SeccompCmpOp::Ne, value),
        LinuxSeccompOperator::ScmpCmpLt => (SeccompCmpOp::Lt, value),
        LinuxSeccompOperator::ScmpCmpLe => (SeccompCmpOp::Le, value),
        LinuxSeccompOperator::ScmpCmpGt => (SeccompCmpOp::Gt, value),
        LinuxSeccompOperator::ScmpCmpGe => (SeccompCmpOp::Ge, value),
        LinuxSeccompOperator::ScmpCmpMaskedEq => {
            (SeccompCmpOp::MaskedEq(value), argument.value_two().unwrap_or(0))
        }
    };
    Ok(SeccompCondition::new(argument.index() as u8, SeccompCmpArgLen::Qword, operator, value)?)
}

fn compile(rules: Rules, matched: SeccompAction, otherwise: SeccompAction) -> Result<BpfProgram, Error> {
    Ok(SeccompFilter::new(rules, otherwise, matched, std::env::consts::ARCH.try_into()?)?.try_into()?)
}
