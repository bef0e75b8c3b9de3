//! Notices requests for more memory than the host has.
//!
//! The kernel grants a smaller request, and kills the run at its memory limit. It refuses these at once, so the program
//! crashes having used almost nothing. The verdict must be the same, whatever the size of the host.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;

use nix::libc::{MAP_NORESERVE, PROT_WRITE, PT_LOAD};
use nix::sys::sysinfo::sysinfo;
use seccompiler::{SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompRule};
use syscalls::Sysno;

use super::filter::{compile, masked};

pub(super) struct HugeAllocations {
    /// The host's memory and swap space.
    host_bytes: u64,
    /// The seccomp listener, which is readable while a huge allocation waits. `None`: the agent runs under a filter
    /// that has the only listener.
    pub(super) listener: Option<OwnedFd>,
}

impl HugeAllocations {
    /// Watches the calling process and its descendants.
    pub(super) fn watch() -> io::Result<Self> {
        let host = sysinfo()?;
        let host_bytes = host.ram_total() + host.swap_total();
        let filter = || {
            // Runtimes and sanitizers reserve huge ranges of addresses, which need no memory.
            let rule = SeccompRule::new(vec![
                SeccompCondition::new(1, SeccompCmpArgLen::Qword, SeccompCmpOp::Gt, host_bytes)?,
                masked(2, PROT_WRITE, PROT_WRITE)?,
                masked(3, MAP_NORESERVE, 0)?,
            ])?;
            compile([(Sysno::mmap.id().into(), vec![rule])].into(), SeccompAction::Log, SeccompAction::Allow)
        };
        let listener = sandkeeper_ioctls::seccomp::listen(filter().map_err(io::Error::other)?).ok();
        Ok(Self { host_bytes, listener })
    }

    /// Whether a 64-bit ELF program has such a request in its static arrays. The kernel kills it while loading it.
    pub(super) fn are_in(&self, program: &File) -> io::Result<bool> {
        let field = |offset: u64, length: usize| {
            let mut bytes = [0; 8];
            program.read_exact_at(&mut bytes[..length], offset).map(|()| u64::from_le_bytes(bytes))
        };
        if field(0, 6)?.to_le_bytes().starts_with(b"\x7fELF\x02\x01") {
            let table = field(32, 4)?;
            let entry_size = field(54, 2)?;
            let count = field(56, 2)?;
            for segment in (0..count).map(|index| table + index * entry_size) {
                let kind = field(segment, 4)?;
                let memory_size = field(segment + 40, 8)?;
                if kind == u64::from(PT_LOAD) && memory_size > self.host_bytes {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}
