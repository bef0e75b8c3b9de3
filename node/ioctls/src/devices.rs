//! Limits the devices of a version 2 control group, which takes a BPF program.

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};

const BPF_PROG_LOAD: i32 = 5;
const BPF_PROG_ATTACH: i32 = 8;
const BPF_PROG_TYPE_CGROUP_DEVICE: u32 = 15;
const BPF_CGROUP_DEVICE: u32 = 6;
/// The programs of descendants apply in addition to this one.
const BPF_F_ALLOW_MULTI: u32 = 2;
const BPF_DEVCG_DEV_BLOCK: u32 = 1;
const BPF_DEVCG_DEV_CHAR: u32 = 2;
const BPF_DEVCG_ACC_READ: u32 = 2;
const BPF_DEVCG_ACC_WRITE: u32 = 4;

// The opcodes of eBPF.
const LOAD_WORD: u8 = 0x61;
const AND: u8 = 0x57;
const JUMP_IF_NOT_EQUAL: u8 = 0x55;
const MOVE: u8 = 0xb7;
const EXIT: u8 = 0x95;

/// `struct bpf_insn`: the opcode, the registers, an offset and a constant.
#[derive(Clone, Copy)]
#[repr(C)]
struct Instruction(u8, u8, i16, u32);

/// The first fields of `union bpf_attr` for [`BPF_PROG_LOAD`].
#[repr(C)]
struct Load {
    kind: u32,
    length: u32,
    instructions: u64,
    license: u64,
}

/// Allows a device. Creating a node of it is always allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Rule {
    /// It is a block device, and not a character device.
    pub is_block: bool,
    /// Its major number.
    pub major: u32,
    /// Its minor number. `None`: any.
    pub minor: Option<u32>,
    /// It may be opened for reading.
    pub read: bool,
    /// It may be opened for writing.
    pub write: bool,
}

impl Rule {
    /// Allows all access to a character device.
    pub fn new(major: u32, minor: Option<u32>) -> Self {
        Self { is_block: false, major, minor, read: true, write: true }
    }
}

/// Lets the processes in and below `group` use only these character devices. Each is a major and a minor number, or
/// `None` for any minor number. This lasts as long as the group, and needs root.
pub fn allow_only(group: BorrowedFd<'_>, devices: &[(u32, Option<u32>)]) -> io::Result<()> {
    let rules: Vec<_> = devices.iter().map(|(major, minor)| Rule::new(*major, *minor)).collect();
    restrict(group, &rules)
}

/// Like [`allow_only`], for any kind of device and access.
pub fn restrict(group: BorrowedFd<'_>, rules: &[Rule]) -> io::Result<()> {
    let program = compile(rules);
    let load = Load {
        kind: BPF_PROG_TYPE_CGROUP_DEVICE,
        length: program.len() as u32,
        instructions: program.as_ptr() as u64,
        license: c"".as_ptr() as u64,
    };
    // SAFETY: the call only reads `load`, the instructions and the terminated string, which all outlive it.
    let loaded = unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_LOAD, &raw const load, size_of::<Load>()) };
    if loaded < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call has returned a new descriptor, which nothing else owns.
    let loaded = unsafe { OwnedFd::from_raw_fd(loaded as i32) };
    let attach = [group.as_raw_fd() as u32, loaded.as_raw_fd() as u32, BPF_CGROUP_DEVICE, BPF_F_ALLOW_MULTI];
    // SAFETY: the call only reads `attach`, whose size it is given.
    let attached =
        unsafe { libc::syscall(libc::SYS_bpf, BPF_PROG_ATTACH, attach.as_ptr(), size_of_val(&attach)) };
    if attached < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
}

fn compile(rules: &[Rule]) -> Vec<Instruction> {
    // Register 1 points to three words: the access and the kind of device, and its two numbers.
    let kind = 2;
    let major = 3;
    let minor = 4;
    let load = |register: u8, offset| Instruction(LOAD_WORD, 0x10 | register, offset, 0);
    let mask = |register, bits| Instruction(AND, register, 0, bits);
    let skip_unless = |register, value, count| Instruction(JUMP_IF_NOT_EQUAL, register, count, value);
    let verdict = |allows: bool| [Instruction(MOVE, 0, 0, allows.into()), Instruction(EXIT, 0, 0, 0)];
    let mut program = vec![load(major, 4), load(minor, 8)];
    for rule in rules {
        // The upper half has the requested access. A forbidden bit survives the mask, and the comparison then fails.
        let forbidden =
            (u32::from(!rule.read) * BPF_DEVCG_ACC_READ) | (u32::from(!rule.write) * BPF_DEVCG_ACC_WRITE);
        program.extend([load(kind, 0), mask(kind, (forbidden << 16) | 0xffff)]);
        let its_kind = if rule.is_block { BPF_DEVCG_DEV_BLOCK } else { BPF_DEVCG_DEV_CHAR };
        // A mismatch skips the remaining comparisons of this device, and the two instructions that allow it.
        let rest = 2 + i16::from(rule.minor.is_some());
        program.extend([skip_unless(kind, its_kind, rest + 1), skip_unless(major, rule.major, rest)]);
        program.extend(rule.minor.map(|number| skip_unless(minor, number, 2)));
        program.extend(verdict(true));
    }
    program.extend(verdict(false));
    program
}
