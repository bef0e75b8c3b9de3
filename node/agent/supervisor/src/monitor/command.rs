//! The lifecycle of a command and its descendants: start, timeout, kill and exit.

use std::collections::BTreeMap;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use fork::Signal;
use nix::sys::prctl;
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike;
use nix::unistd::geteuid;
use rustix::process::{WaitOptions, WaitStatus, wait};
use sandkeeper_proto::v1::{self, ProcessLimit, TunnelFailureKind};
use sandkeeper_system::unix_time;

use super::session::Session;
use super::stdio::{Ends, Stdio};
use crate::config::Config;
use crate::files::Paths;
use crate::message::Failure;
use crate::spawn::{EmptyGroup, Launch, Program};
use crate::system;
use crate::tree::{self, Origin, Tree};
use crate::user::{Accounts, User};

/// How long a command may take to exit after its caller has disconnected.
const GRACE: Duration = Duration::from_secs(3);
/// How often a kill is repeated while descendants are left.
const KILL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the exit of a timed-out command waits for its descendants to die.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);
/// A timeout is cut to this, so that the deadline cannot overflow.
const MAX_TIMEOUT: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

pub(super) struct Command<'a> {
    /// See [`Tree::marker`].
    marker: Option<u64>,
    pid: i32,
    /// Its process group, if it was not started as a leader.
    pub(super) group: Option<i32>,
    started: Instant,
    is_session: bool,
    /// See [`Config::as_docker`].
    pub(super) as_docker: bool,
    /// Whether orphans become children of this process.
    adopts_orphans: bool,
    /// When the whole tree is killed next.
    kill_at: Option<Instant>,
    /// The deadline does not apply to background processes once the command has exited by itself.
    spares_background: bool,
    /// When the command was still running at its deadline.
    timed_out: Option<Instant>,
    /// How and when the command itself has exited.
    exit: Option<(WaitStatus, Instant)>,
    has_children: bool,
    oom_counters: &'a [PathBuf],
    oom_kills_at_start: u64,
}

/// A command that has just started, and the monitor's side of its streams.
pub(super) struct Started<'a> {
    pub(super) command: Command<'a>,
    pub(super) stdio: Stdio,
}

impl<'a> Command<'a> {
    /// Starts the command, and completes its description in `process`.
    pub(super) fn start(
        task: v1::StartTask,
        user_error: TunnelFailureKind,
        config: &'a Config,
        process: &mut v1::Process,
    ) -> Result<Started<'a>, Failure> {
        let spec = task.command.unwrap_or_default();
        let timeout = task
            .timeout
            .map(Duration::try_from)
            .transpose()
            .map_err(|_| Failure::new(TunnelFailureKind::Invalid, "the timeout must not be negative"))?;
        let user = config.resolve_user(&spec.user).map_err(|failure| match failure.kind {
            TunnelFailureKind::NotFound => Failure::new(user_error, failure.reason),
            _ => failure,
        })?;

        let is_login = spec.session != 0 && spec.user.is_empty();
        let log_in = |user: User| user.logged_in().with_groups(&config.device_groups);
        let user = if is_login { user.map(log_in) } else { user };
        let mut envs = config.envs.clone();
        let as_docker = config.as_docker && spec.session == 0 && task.job_setup.is_none();
        if let Some(user) = &user {
            let is_named = !spec.user.is_empty();
            if is_named {
                envs.insert("HOME".to_owned(), user.home.clone());
            }
            if !as_docker {
                describe_user(&mut envs, user, is_named);
            }
        }
        let uid = user.as_ref().map(|user| user.uid);
        process.uid = uid.unwrap_or_else(|| geteuid().as_raw());
        let home = Paths::new(config, user.as_ref()).absolute("~");
        let session = Session::new(&spec, process.uid, &home, &mut envs)?;
        envs.extend(spec.envs.into_iter().filter(|(name, _)| !config.protected_envs.contains(name)));
        let working_dir = match envs.get("HOME").map(Path::new) {
            Some(home) if session.is_some() && spec.working_dir.is_empty() && home.is_dir() => {
                home.to_owned()
            }
            _ => working_dir(&spec.working_dir, config, user.as_ref()),
        };
        let is_session = session.is_some();
        let (launch, words) =
            session.map_or((Launch::Program, spec.command), |found| (found.launch, found.command));
        let Ends { monitor: mut stdio, command: streams } = if let Some(size) = spec.terminal {
            envs.entry("TERM".to_owned()).or_insert_with(|| "xterm".to_owned());
            Stdio::terminal(size, &spec.terminal_modes, uid)
                .map_err(|error| Failure::cannot_start("cannot open a terminal", error))?
        } else {
            Stdio::pipes(spec.stdin).map_err(|error| Failure::cannot_start("cannot create a pipe", error))?
        };

        if task.job_setup.is_some() {
            stdio.maximize_outputs();
        }

        // A timeout must reach all descendants.
        let needs_orphans = !as_docker || timeout.is_some();
        let adopts_orphans = if needs_orphans { prctl::set_child_subreaper(true).is_ok() } else { false };
        let marker = tree::needs_marker(config).then_some(process.process_id);
        if let Some(id) = marker {
            envs.insert(tree::MARKER.to_owned(), id.to_string());
        }
        let oom_kills_at_start = oom_kills(&config.oom_counters);
        let started = Instant::now();
        let start_time = unix_time::now_nanos();
        // Only the leader of a session can take a terminal.
        let empty_group = (task.no_leader && spec.terminal.is_none()).then(EmptyGroup::create).transpose()?;
        let group = empty_group.as_ref().map(|group| group.id);
        let pid = Program {
            command: &words,
            launch,
            envs: &envs,
            working_dir: &working_dir,
            user: user.as_ref(),
            data_limit: config.data_limit,
            job: task.job_setup.as_deref(),
            oom_score_adj: Some(config.task_oom_score()),
            stdio: streams.each_ref().map(AsFd::as_fd),
            terminal: spec.terminal.is_some(),
            close_inherited: false,
            needs_format: as_docker,
            group,
        }
        .spawn()?;

        process.pid = pid;
        process.start_time = start_time;
        let command = Self {
            marker,
            pid,
            group,
            started,
            is_session,
            as_docker,
            adopts_orphans,
            kill_at: timeout
                .filter(|timeout| !timeout.is_zero())
                .map(|timeout| started + timeout.min(MAX_TIMEOUT)),
            spares_background: task.detach,
            timed_out: None,
            exit: None,
            has_children: true,
            oom_counters: &config.oom_counters,
            oom_kills_at_start,
        };
        Ok(Started { command, stdio })
    }

    pub(super) fn is_session(&self) -> bool {
        self.is_session
    }

    fn tree(&self) -> Tree {
        let origin = (self.exit.is_none() || !self.adopts_orphans).then(|| self.origin());
        Tree { marker: self.marker, monitor: Some(std::process::id() as i32), origin }
    }

    fn origin(&self) -> Origin {
        Origin::new(self.pid, self.group, std::process::id() as i32)
    }

    fn has_descendants(&self) -> bool {
        self.has_children || (self.marker.is_some() && !self.tree().members().is_empty())
    }

    /// Sends a signal to the command's process group. An invalid number is ignored.
    pub(super) fn signal(&self, number: i32) {
        if let Some(signal) = tree::signal(number).filter(|_| self.exit.is_none()) {
            self.origin().signal(signal);
        }
    }

    /// Asks the whole tree to exit, and kills it after a grace period. An exited command's descendants keep running. A
    /// session only gets a hangup, which `nohup` and daemons survive.
    pub(super) fn abandon(&mut self) {
        if self.is_session {
            self.signal(Signal::HUP.get());
            self.signal(Signal::CONT.get());
        } else if self.exit.is_none() {
            self.spares_background = false;
            self.tree().signal(Signal::HUP);
            self.tree().signal(Signal::TERM);
            let at = Instant::now() + GRACE;
            self.kill_at = Some(self.kill_at.map_or(at, |deadline| deadline.min(at)));
        }
    }

    /// When [`Self::update`] must be called even if no child exits. `None` once nothing is left to kill.
    pub(super) fn kill_at(&self) -> Option<Instant> {
        self.kill_at
    }

    /// Reaps children, and kills the tree when that is due.
    pub(super) fn update(&mut self) {
        let had_children = self.has_children;
        while self.has_children {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid.as_raw_nonzero().get() == self.pid && self.exit.is_none() => {
                    self.exit = Some((status, Instant::now()));
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => self.has_children = false,
            }
        }
        if self.spares_background && self.exit.is_some() && self.timed_out.is_none() {
            self.kill_at = None;
        }
        let Some(kill_at) = self.kill_at else { return };
        let now = Instant::now();
        let is_due = kill_at <= now;
        if (is_due || had_children) && !self.has_descendants() {
            self.kill_at = None;
        } else if is_due {
            if self.exit.is_none() {
                self.timed_out.get_or_insert(now);
            }
            self.tree().signal(Signal::KILL);
            self.kill_at = Some(Instant::now() + KILL_INTERVAL);
        }
    }

    /// The exit code and the usage, once the command has exited. After a timeout, they include the killed descendants.
    pub(super) fn result(&self) -> Option<v1::ExecExited> {
        let (status, exited) = self.exit?;
        if self.kill_at.is_some() && self.timed_out.is_some_and(|at| at.elapsed() < KILL_TIMEOUT) {
            return None;
        }
        let exit_code = system::exit_code(status);
        // A shell exits with this code too if its child is killed.
        let was_killed = exit_code == 128 + Signal::KILL.get();
        let limit = if self.timed_out.is_some() {
            ProcessLimit::Timeout
        } else if was_killed && oom_kills(self.oom_counters) > self.oom_kills_at_start {
            ProcessLimit::Memory
        } else {
            ProcessLimit::Unspecified
        };
        let used = getrusage(UsageWho::RUSAGE_CHILDREN).ok();
        let cpu_micros = used.map_or(0, |used| (used.user_time() + used.system_time()).num_microseconds());
        let usage = v1::ProcessUsage {
            wall_time: prost_types::Duration::try_from(exited - self.started).ok(),
            cpu_time: prost_types::Duration::try_from(Duration::from_micros(cpu_micros as u64)).ok(),
            peak_memory_bytes: used.map_or(0, |used| used.max_rss() as u64 * 1024),
            signal: status.terminating_signal().unwrap_or(0),
            limit: limit.into(),
            ..Default::default()
        };
        Some(v1::ExecExited { exit_code, usage: Some(usage) })
    }
}

/// Sets the user's name, as a login does. For the sandbox's own user, the sandbox's values take precedence.
fn describe_user(envs: &mut BTreeMap<String, String>, user: &User, is_named: bool) {
    if let Some(name) = Accounts::load().user_name(user.uid) {
        for variable in ["USER", "LOGNAME"] {
            if is_named || !envs.contains_key(variable) {
                envs.insert(variable.to_owned(), name.to_owned());
            }
        }
    }
}

/// Resolves `~`. A relative path starts at the workload's directory, or at the user's home if that is the root.
fn working_dir(path: &str, config: &Config, user: Option<&User>) -> PathBuf {
    let paths = Paths::new(config, user);
    if path.is_empty() {
        config.working_dir.clone()
    } else if config.working_dir == Path::new("/") && !path.starts_with('~') {
        paths.absolute("~").join(path)
    } else {
        paths.absolute(path)
    }
}

/// How many processes of the sandbox the kernel has killed for lack of memory. 0 if that is unknown.
fn oom_kills(counters: &[PathBuf]) -> u64 {
    let count = |path: &PathBuf| {
        let text = std::fs::read_to_string(path).ok()?;
        text.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok())
    };
    counters.iter().find_map(count).unwrap_or(0)
}
