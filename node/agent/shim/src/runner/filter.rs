//! Applies the seccomp profile of containers to runs.
//!
//! Loading the whole profile takes as long as the rest of a run. So the runner loads it once, with the few calls that it
//! needs itself, and each command adds a short filter that removes those.

use std::collections::BTreeMap;

use nix::errno::Errno;
use nix::libc::{F_SETFL, FIONBIO, O_NONBLOCK};
use oci_spec::runtime::{LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompOperator};
use seccompiler::{
    BpfProgram, Error, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule, apply_filter,
};
use syscalls::Sysno;

use super::protocol::Run;

/// For each call, the alternatives that match it. A call without alternatives always matches.
type Rules = BTreeMap<i64, Vec<SeccompRule>>;

/// The calls of the runner. `clone3` is here because a C library needs ENOSYS for it, which only the second filter gives.
const RUNNER_CALLS: [Sysno; 4] = [Sysno::mount, Sysno::setns, Sysno::unshare, Sysno::clone3];

/// The second filter.
pub(super) struct RunFilter {
    unpinned: BpfProgram,
    pinned: BpfProgram,
    blocking_output: BpfProgram,
}

impl RunFilter {
    pub(super) fn apply(&self, run: &Run) -> Result<(), Error> {
        if !run.is_interactive {
            apply_filter(&self.blocking_output)?;
        }
        apply_filter(if run.cpu.is_some() { &self.pinned } else { &self.unpinned })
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
    apply_filter(&without_preallocation()?)?;

    let deny = |rules| compile(rules, SeccompAction::Errno(Errno::ENOSYS as u32), SeccompAction::Allow);
    // A command that runs as root could otherwise lower the limits of its process 1.
    let of_init = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, 1)?;
    denied.insert(Sysno::prlimit64.id().into(), vec![SeccompRule::new(vec![of_init])?]);
    let unpinned = deny(denied.clone())?;
    denied.insert(Sysno::sched_setaffinity.id().into(), Vec::new());
    Ok(RunFilter { unpinned, pinned: deny(denied)?, blocking_output: blocking_output()? })
}

/// Standard output is a file of the host, in which one call could otherwise allocate the whole disk.
fn without_preallocation() -> Result<BpfProgram, Error> {
    // Every file system has XFS's requests for this.
    let of_xfs = SeccompRule::new(vec![masked(1, 0xff00, i32::from(b'X') << 8)?])?;
    let rules = [(Sysno::fallocate.id().into(), Vec::new()), (Sysno::ioctl.id().into(), vec![of_xfs])];
    compile(rules.into(), SeccompAction::Errno(Errno::EOPNOTSUPP as u32), SeccompAction::Allow)
}

/// Makes `O_NONBLOCK` have no effect on standard output and error, as for files. Node.js sets it on a pipe, and loses
/// what the pipe has not taken when the program exits.
fn blocking_output() -> Result<BpfProgram, Error> {
    let mut rules = Rules::new();
    for stream in [1, 2] {
        for (call, mut conditions) in [
            (Sysno::ioctl, vec![masked(1, !0, FIONBIO as i32)?]),
            (Sysno::fcntl, vec![masked(1, !0, F_SETFL)?, masked(2, O_NONBLOCK, O_NONBLOCK)?]),
        ] {
            conditions.push(masked(0, !0, stream)?);
            rules.entry(call.id().into()).or_default().push(SeccompRule::new(conditions)?);
        }
    }
    compile(rules, SeccompAction::Errno(0), SeccompAction::Allow)
}

/// Matches if the bits `mask` of an argument equal `value`.
pub(super) fn masked(argument: u8, mask: i32, value: i32) -> Result<SeccompCondition, Error> {
    let [mask, value] = [mask, value].map(|bits| u64::from(bits as u32));
    Ok(SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(mask), value)?)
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

pub(super) fn compile(
    rules: Rules,
    matched: SeccompAction,
    otherwise: SeccompAction,
) -> Result<BpfProgram, Error> {
    Ok(SeccompFilter::new(rules, otherwise, matched, std::env::consts::ARCH.try_into()?)?.try_into()?)
}
