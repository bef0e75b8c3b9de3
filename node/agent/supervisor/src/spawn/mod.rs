//! Starts the workload and commands.

mod group;
mod job;
mod login;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Read as _, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, exit};

use fork::{Fork, fork};
use nix::sys::resource::{Resource, setrlimit};
use nix::sys::signal::SigSet;
use nix::unistd::{AccessFlags, Pid, access, setpgid, setsid};
use rustix::process::ioctl_tiocsctty;
use sandkeeper_proto::v1::{self, TunnelFailureKind};

pub(crate) use self::group::EmptyGroup;
use crate::message::Failure;
use crate::user::User;
use crate::{frame, sftp, system};

/// How a program is started. Every kind but the first is an SSH session.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Launch {
    Program,
    /// The user's shell with one command line.
    ShellCommand,
    /// The program's name gets a leading "-", which makes a shell read the user's profile.
    LoginShell,
    /// The new process serves SFTP on its standard streams, and executes nothing.
    Sftp,
}

/// A program, and the conditions under which it runs.
pub(crate) struct Program<'a> {
    pub(crate) command: &'a [String],
    pub(crate) launch: Launch,
    pub(crate) envs: &'a BTreeMap<String, String>,
    pub(crate) working_dir: &'a Path,
    pub(crate) user: Option<&'a User>,
    pub(crate) data_limit: Option<u64>,
    pub(crate) job: Option<&'a v1::JobSetup>,
    pub(crate) oom_score_adj: Option<i32>,
    pub(crate) stdio: [BorrowedFd<'a>; 3],
    /// The standard streams are a terminal, which becomes the controlling terminal.
    pub(crate) terminal: bool,
    /// This process may hold inherited descriptors that an exec would not close.
    pub(crate) close_inherited: bool,
    /// A file that is neither a program nor has `#!` is refused. The C library would run it with `/bin/sh`.
    pub(crate) needs_format: bool,
    /// The process group that it joins. Without one, it leads a new session.
    pub(crate) group: Option<i32>,
}

impl Program<'_> {
    /// Starts the program. Returns its process id once the exec has succeeded.
    pub(crate) fn spawn(&self) -> Result<i32, Failure> {
        let mut envs = self.envs.clone();
        if self.launch != Launch::Program {
            self.log_in(&mut envs);
        }
        // Without a locale, shells and editors take each byte of a character for one.
        let is_set = |name: &&str| envs.get(*name).is_some_and(|value| !value.is_empty());
        if self.terminal && !["LC_ALL", "LC_CTYPE", "LANG"].iter().any(is_set) {
            envs.insert("LANG".to_owned(), "C.UTF-8".to_owned());
        }
        Program { envs: &envs, ..*self }.start()
    }

    /// Prepares the account and the variables of a session.
    fn log_in(&self, envs: &mut BTreeMap<String, String>) {
        // A sandbox without a user of its own sees the host's `/etc`.
        if let Some(user) = self.user {
            login::prepare(user, self.home(), envs);
        }
        if self.terminal
            && let Ok(name) = std::fs::read_link(format!("/proc/self/fd/{}", self.stdio[0].as_raw_fd()))
        {
            envs.insert("SSH_TTY".to_owned(), name.to_string_lossy().into_owned());
        }
    }

    fn start(&self) -> Result<i32, Failure> {
        let (mut reader, mut writer) =
            io::pipe().map_err(|error| Failure::cannot_start("cannot create a pipe", error))?;
        let pid = match fork().map_err(|error| Failure::cannot_start("cannot create a process", error))? {
            Fork::Parent(pid) => pid,
            Fork::Child => {
                let Failure { kind, reason, cause } = match self.prepare(writer.as_raw_fd()) {
                    Ok(()) if self.launch == Launch::Program => self.exec(),
                    Ok(()) => {
                        login::fill_home(self.home());
                        if self.launch == Launch::Sftp {
                            drop(writer);
                            exit(self.serve_sftp())
                        }
                        if let Some(file) = login::rc_file(self.user.is_some()) {
                            // The monitor must relay the script's output, so it cannot wait for the exec.
                            drop(writer);
                            exit(self.exec_after(file))
                        }
                        self.exec()
                    }
                    Err(failure) => failure,
                };
                let mut bytes = Vec::new();
                frame::encode(
                    &v1::TunnelFailure { kind: kind.into(), reason, cause: cause.into() },
                    &mut bytes,
                );
                let _ = writer.write_all(&bytes);
                exit(127)
            }
        };
        drop(writer);
        // A successful exec closes the pipe.
        match frame::read::<v1::TunnelFailure>(&mut reader)? {
            None => Ok(pid),
            Some(failure) => {
                let _ = fork::waitpid(pid);
                Err(Failure { cause: failure.cause(), ..Failure::new(failure.kind(), failure.reason) })
            }
        }
    }

    /// Returns only on failure.
    fn exec(&self) -> Failure {
        let Some((program, arguments)) = self.command.split_first() else {
            return Failure::new(TunnelFailureKind::CanNotStart, "the command is empty");
        };
        if self.needs_format && self.lacks_format(program) {
            return Failure::cannot_start(program, io::Error::from(nix::errno::Errno::ENOEXEC));
        }
        let mut command = Command::new(program);
        if self.launch == Launch::LoginShell {
            command.arg0(format!("-{}", program.rsplit('/').next().unwrap_or(program)));
        }
        let mut error = command.args(arguments).env_clear().envs(self.envs).exec();
        // The search also reports a directory of PATH that this user cannot enter.
        if error.kind() == ErrorKind::PermissionDenied && !program.contains('/') && !self.is_in_path(program)
        {
            error = nix::errno::Errno::ENOENT.into();
        }
        if error.kind() == ErrorKind::NotFound {
            return Failure::new(TunnelFailureKind::ProgramNotFound, format!("{program}: {error}"));
        }
        Failure::cannot_start(program, error)
    }

    /// Runs a start-up script first. Returns an exit code, and only on failure.
    fn exec_after(&self, script: &Path) -> i32 {
        if system::exit_on_signals().is_ok() {
            login::run_rc(script, self.envs);
        }
        let _ = writeln!(io::stderr(), "sandkeeper: {}", self.exec().reason);
        127
    }

    fn home(&self) -> &Path {
        self.envs.get("HOME").map_or(self.working_dir, Path::new)
    }

    /// Returns the exit code.
    fn serve_sftp(&self) -> i32 {
        let home = self.home();
        // The standard library's own streams would split the output at line ends.
        let unbuffered = |stream: BorrowedFd<'_>| stream.try_clone_to_owned().map(File::from);
        let serve = || {
            system::exit_on_signals()?;
            sftp::serve(unbuffered(io::stdin().as_fd())?, unbuffered(io::stdout().as_fd())?, home)
        };
        let Err(error) = serve() else { return 0 };
        let _ = writeln!(io::stderr(), "sftp: {error}");
        1
    }

    /// `report` stays open.
    fn prepare(&self, report: i32) -> Result<(), Failure> {
        let failed = |what: &'static str| move |error: io::Error| Failure::cannot_start(what, error);
        match self.group {
            Some(group) => setpgid(Pid::from_raw(0), Pid::from_raw(group)),
            None => setsid().map(drop),
        }
        .map_err(|error| Failure::cannot_start("cannot create a session", error))?;
        system::redirect(self.stdio).map_err(failed("cannot redirect the standard streams"))?;
        if self.terminal {
            let controlled = ioctl_tiocsctty(self.stdio[0]);
            controlled.map_err(io::Error::from).map_err(failed("cannot set the controlling terminal"))?;
        }
        if let Some(user) = self.user {
            for stream in self.stdio {
                system::give_pipe(stream, user.uid);
            }
        }
        if self.close_inherited || self.launch == Launch::Sftp {
            system::close_others(&[report]);
        }
        if let Some(value) = self.oom_score_adj {
            system::set_oom_score_adj(value);
        }
        // As with runc, it is enough that either root or the user can enter the directory.
        let entered = std::env::set_current_dir(self.working_dir);
        if let Some(user) = self.user {
            let what = format!("cannot switch to user {}:{}", user.uid, user.gid);
            user.assume().map_err(|error| Failure::cannot_start(what, error))?;
        }
        entered.or_else(|_| std::env::set_current_dir(self.working_dir)).map_err(|error| {
            let what = format!("working directory {}", self.working_dir.display());
            if error.kind() == ErrorKind::NotFound {
                let failure =
                    Failure::new(TunnelFailureKind::CanNotStart, format!("{what}: no such directory"));
                return Failure { cause: v1::ErrorCause::NoSuchFile, ..failure };
            }
            Failure::cannot_start(what, error)
        })?;
        if let Some(setup) = self.job {
            job::apply(setup, self.data_limit).map_err(failed("cannot set the job's input and limits"))?;
        }
        // The SFTP server has the supervisor's heap, whose reserved size may already exceed the limit.
        if let Some(limit) = self.data_limit.filter(|_| self.launch != Launch::Sftp) {
            let limited = setrlimit(Resource::RLIMIT_DATA, limit, limit);
            limited.map_err(io::Error::from).map_err(failed("cannot limit the memory"))?;
        }
        SigSet::empty().thread_set_mask().map_err(io::Error::from).map_err(failed("cannot unblock signals"))
    }

    fn is_in_path(&self, program: &str) -> bool {
        self.candidates(program).any(|path| path.exists())
    }

    /// The files that the name of a program may stand for, in the order of the search.
    fn candidates(&self, program: &str) -> impl Iterator<Item = PathBuf> {
        let path = self.envs.get("PATH").map_or("/bin:/usr/bin", String::as_str);
        let path = if program.contains('/') { "" } else { path };
        path.split(':').map(move |directory| Path::new(directory).join(program))
    }

    fn lacks_format(&self, program: &str) -> bool {
        let is_executable = |path: &PathBuf| path.is_file() && access(path, AccessFlags::X_OK).is_ok();
        let Some(path) = self.candidates(program).find(is_executable) else { return false };
        let mut start = Vec::new();
        let read = File::open(path).and_then(|file| file.take(4).read_to_end(&mut start));
        read.is_ok() && !start.starts_with(b"#!") && start != b"\x7fELF"
    }
}
