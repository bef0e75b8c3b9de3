//! The system calls that a container may make: Docker's default profile for the capabilities granted here. Unlisted
//! calls fail with EPERM. (Facts from moby/profiles, `seccomp/default.json`, as of 2026.)

use oci_spec::OciSpecError;
use oci_spec::runtime::{
    Arch, LinuxSeccomp, LinuxSeccompAction, LinuxSeccompArg, LinuxSeccompArgBuilder, LinuxSeccompBuilder,
    LinuxSeccompOperator, LinuxSyscall, LinuxSyscallBuilder,
};

/// The calls that are always allowed, by topic.
const ALLOWED: &[&str] = &[
    // files and directories
    "access chdir chmod chown chown32 close close_range copy_file_range creat dup dup2 dup3 faccessat faccessat2 fadvise64 \
     fadvise64_64 fallocate fchdir fchmod fchmodat fchmodat2 fchown fchown32 fchownat fcntl fcntl64 fdatasync flock fstat fstat64 \
     fstatat64 fstatfs fstatfs64 fsync ftruncate ftruncate64 futimesat getcwd getdents getdents64 ioctl lchown lchown32 link \
     linkat _llseek lseek lstat lstat64 mkdir mkdirat mknod mknodat name_to_handle_at newfstatat open openat openat2 pread64 \
     preadv preadv2 pwrite64 pwritev pwritev2 read readahead readlink readlinkat readv rename renameat renameat2 rmdir sendfile \
     sendfile64 splice stat stat64 statfs statfs64 statx symlink symlinkat sync sync_file_range syncfs tee truncate truncate64 \
     umask unlink unlinkat utime utimensat utimensat_time64 utimes vmsplice write writev",
    // extended attributes
    "fgetxattr flistxattr fremovexattr fsetxattr getxattr getxattrat lgetxattr listxattr listxattrat llistxattr lremovexattr \
     lsetxattr removexattr removexattrat setxattr setxattrat",
    // watching files
    "fanotify_mark inotify_add_watch inotify_init inotify_init1 inotify_rm_watch",
    // waiting for input and output
    "epoll_create epoll_create1 epoll_ctl epoll_ctl_old epoll_pwait epoll_pwait2 epoll_wait epoll_wait_old eventfd eventfd2 \
     io_cancel io_destroy io_getevents io_pgetevents io_pgetevents_time64 io_setup io_submit _newselect pipe pipe2 poll ppoll \
     ppoll_time64 pselect6 pselect6_time64 select signalfd signalfd4",
    // sockets; `socket` itself is below
    "accept accept4 bind connect getpeername getsockname getsockopt listen recv recvfrom recvmmsg recvmmsg_time64 recvmsg send \
     sendmmsg sendmsg sendto setsockopt shutdown socketpair",
    // memory
    "brk cachestat madvise map_shadow_stack membarrier memfd_create memfd_secret mincore mlock mlock2 mlockall mmap mmap2 \
     mprotect mremap mseal msync munlock munlockall munmap pkey_alloc pkey_free pkey_mprotect process_mrelease remap_file_pages",
    // processes and threads; `clone` is below
    "arch_prctl execve execveat exit exit_group fork futex futex_requeue futex_time64 futex_wait futex_waitv futex_wake \
     get_robust_list get_thread_area getpgid getpgrp getpid getppid getsid gettid pidfd_open pidfd_send_signal prctl \
     process_vm_readv process_vm_writev ptrace restart_syscall rseq set_robust_list set_thread_area set_tid_address setpgid \
     setsid vfork wait4 waitid waitpid",
    // signals
    "alarm kill pause rt_sigaction rt_sigpending rt_sigprocmask rt_sigqueueinfo rt_sigreturn rt_sigsuspend rt_sigtimedwait \
     rt_sigtimedwait_time64 rt_tgsigqueueinfo sigaltstack sigprocmask sigreturn tgkill tkill",
    // credentials; the kernel checks the capabilities
    "capget capset getegid getegid32 geteuid geteuid32 getgid getgid32 getgroups getgroups32 getresgid getresgid32 getresuid \
     getresuid32 getuid getuid32 setfsgid setfsgid32 setfsuid setfsuid32 setgid setgid32 setgroups setgroups32 setregid \
     setregid32 setresgid setresgid32 setresuid setresuid32 setreuid setreuid32 setuid setuid32",
    // time
    "adjtimex clock_adjtime clock_adjtime64 clock_getres clock_getres_time64 clock_gettime clock_gettime64 clock_nanosleep \
     clock_nanosleep_time64 getitimer gettimeofday nanosleep setitimer time timer_create timer_delete timer_getoverrun \
     timer_gettime timer_gettime64 timer_settime timer_settime64 timerfd_create timerfd_gettime timerfd_gettime64 \
     timerfd_settime timerfd_settime64 times",
    // messages, semaphores and shared memory among processes
    "ipc mq_getsetattr mq_notify mq_open mq_timedreceive mq_timedreceive_time64 mq_timedsend mq_timedsend_time64 mq_unlink \
     msgctl msgget msgrcv msgsnd semctl semget semop semtimedop semtimedop_time64 shmat shmctl shmdt shmget",
    // scheduling and limits
    "getcpu getpriority getrlimit getrusage ioprio_get ioprio_set prlimit64 sched_get_priority_max sched_get_priority_min \
     sched_getaffinity sched_getattr sched_getparam sched_getscheduler sched_rr_get_interval sched_rr_get_interval_time64 \
     sched_setaffinity sched_setattr sched_setparam sched_setscheduler sched_yield setpriority setrlimit ugetrlimit",
    // confining itself further
    "chroot landlock_add_rule landlock_create_ruleset landlock_restrict_self seccomp",
    // the rest
    "getrandom listmount riscv_hwprobe statmount sysinfo uname uretprobe",
];

/// Also allowed in a nesting container: namespaces, mounts, and inspecting its own processes.
const NESTING: &str = "clone clone3 fsconfig fsmount fsopen fspick get_mempolicy kcmp mbind mount mount_setattr move_mount \
    open_tree open_tree_attr pidfd_getfd pivot_root process_madvise reboot set_mempolicy setdomainname sethostname setns \
    umount umount2 unshare";

/// Also allowed on the architectures that have them.
#[cfg(target_arch = "x86_64")]
const ARCH_SPECIFIC: &str = "modify_ldt";
#[cfg(target_arch = "aarch64")]
const ARCH_SPECIFIC: &str =
    "arm_fadvise64_64 arm_sync_file_range sync_file_range2 breakpoint cacheflush set_tls";
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const ARCH_SPECIFIC: &str = "";

/// The `CLONE_NEW*` flags. New namespaces would give a process capabilities in them, and expose more of the kernel.
const NEW_NAMESPACES: u64 = 0x7e02_0000;
/// The kernel's crypto API, a large attack surface that programs do not need. All address families below it are allowed.
const AF_ALG: u64 = 38;
/// The allowed families above it. AF_VSOCK (40) is missing, because its addresses belong to no network namespace. They are
/// listed one by one, because the filter compares 64 bits and the kernel reads only 32.
const LATER_FAMILIES: [u64; 6] = [39, 41, 42, 43, 44, 45];
/// `PER_LINUX` and `PER_LINUX32`, each with or without `UNAME26`, and the query for the current value.
const PERSONALITIES: [u64; 5] = [0x0, 0x8, 0x2_0000, 0x2_0008, 0xffff_ffff];
/// Makes a libc fall back to another call, whose arguments a filter can read.
const ENOSYS: u32 = 38;
const EPERM: u32 = 1;

/// The profile. `allow_socketcall` gives 32-bit x86 programs their sockets, including those of the blocked families.
pub(in crate::runtime) fn profile(allow_socketcall: bool) -> Result<LinuxSeccomp, OciSpecError> {
    let (socketcall, unreadable) =
        if allow_socketcall { ("socketcall", &["clone3"][..]) } else { ("", &["clone3", "socketcall"][..]) };
    let names = ALLOWED.iter().copied().chain([ARCH_SPECIFIC, socketcall]).flat_map(str::split_whitespace);
    let all: Vec<String> = names.map(str::to_owned).collect();
    let mut rules = vec![
        LinuxSyscallBuilder::default().names(all).action(LinuxSeccompAction::ScmpActAllow).build()?,
        // The arguments of these are in memory. This rule precedes those for `socket`, from which libseccomp would derive
        // one that allows every family through `socketcall`.
        LinuxSyscallBuilder::default()
            .names(unreadable.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>())
            .action(LinuxSeccompAction::ScmpActErrno)
            .errno_ret(ENOSYS)
            .build()?,
        allow_if("socket", argument(LinuxSeccompOperator::ScmpCmpLt, AF_ALG, None)?)?,
        allow_if("clone", argument(LinuxSeccompOperator::ScmpCmpMaskedEq, NEW_NAMESPACES, Some(0))?)?,
    ];
    for family in LATER_FAMILIES {
        rules.push(allow_if("socket", argument(LinuxSeccompOperator::ScmpCmpEq, family, None)?)?);
    }
    for personality in PERSONALITIES {
        let is_it = argument(LinuxSeccompOperator::ScmpCmpEq, personality, None)?;
        rules.push(allow_if("personality", is_it)?);
    }
    LinuxSeccompBuilder::default()
        .default_action(LinuxSeccompAction::ScmpActErrno)
        .default_errno_ret(EPERM)
        .architectures(architectures())
        .syscalls(rules)
        .build()
}

/// Widens a [`profile`] for a nesting container.
pub(in crate::runtime) fn for_nesting(usual: &LinuxSeccomp) -> LinuxSeccomp {
    let mut rules = usual.syscalls().clone().unwrap_or_default();
    for rule in &mut rules {
        let mut names = rule.names().clone();
        names.retain(|name| !name.starts_with("clone"));
        if rule.action() == LinuxSeccompAction::ScmpActErrno {
            // libseccomp drops a rule that repeats the default.
            rule.set_errno_ret(Some(EPERM));
        } else if rule.args().is_none() {
            names.extend(NESTING.split_whitespace().map(str::to_owned));
        }
        rule.set_names(names);
    }
    rules.retain(|rule| !rule.names().is_empty());
    let mut profile = usual.clone();
    // Container engines do without keyrings and BPF if the kernel seems to lack them.
    profile.set_syscalls(Some(rules)).set_default_errno_ret(Some(ENOSYS));
    profile
}

/// The native architecture, and the older ones whose programs it runs.
fn architectures() -> Vec<Arch> {
    match std::env::consts::ARCH {
        "x86_64" => vec![Arch::ScmpArchX86_64, Arch::ScmpArchX86, Arch::ScmpArchX32],
        "aarch64" => vec![Arch::ScmpArchAarch64, Arch::ScmpArchArm],
        _ => vec![Arch::ScmpArchNative],
    }
}

/// A condition on the first argument.
fn argument(
    operator: LinuxSeccompOperator,
    value: u64,
    second: Option<u64>,
) -> Result<LinuxSeccompArg, OciSpecError> {
    let argument = LinuxSeccompArgBuilder::default().index(0usize).value(value).op(operator);
    match second {
        Some(second) => argument.value_two(second).build(),
        None => argument.build(),
    }
}

fn allow_if(name: &str, argument: LinuxSeccompArg) -> Result<LinuxSyscall, OciSpecError> {
    LinuxSyscallBuilder::default()
        .names([name.to_owned()])
        .action(LinuxSeccompAction::ScmpActAllow)
        .args([argument])
        .build()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn nesting_adds_namespaces_and_mounts_but_no_other_subsystem() {
        let rules = for_nesting(&profile(false).unwrap()).syscalls().clone().unwrap();
        let is_free = |name: &str| rules[0].names().iter().any(|free| free == name);
        assert!(["clone", "clone3", "mount", "unshare"].into_iter().all(is_free));
        let closed = ["bpf", "io_uring_setup", "keyctl", "perf_event_open", "socket", "userfaultfd"];
        assert!(!closed.into_iter().any(is_free));
        assert_eq!(*rules[1].names(), ["socketcall"]);
    }

    #[test]
    fn container_escape_calls_are_denied() {
        let relaxed = profile(true).unwrap().syscalls().clone().unwrap();
        assert!(
            relaxed[0].names().iter().any(|name| name == "socketcall") && *relaxed[1].names() == ["clone3"]
        );
        let profile = profile(false).unwrap();
        let rules = profile.syscalls().as_ref().unwrap();
        let free: BTreeSet<&str> = rules[0].names().iter().map(String::as_str).collect();
        assert_eq!(free.len(), rules[0].names().len(), "each stands there once");
        for name in [
            "mount",
            "umount2",
            "unshare",
            "setns",
            "bpf",
            "init_module",
            "kexec_load",
            "keyctl",
            "reboot",
            "open_by_handle_at",
            "perf_event_open",
            "clone",
            "clone3",
            "socket",
            "socketcall",
            "personality",
            "io_uring_setup",
        ] {
            assert!(!free.contains(name), "{name}");
        }
        for name in ["execve", "openat", "connect", "futex", "mmap", "chroot"] {
            assert!(free.contains(name), "{name}");
        }
        assert_eq!(profile.default_action(), LinuxSeccompAction::ScmpActErrno);
    }
}
