//! Checks the tasks that run in a sandbox. Each `prefix` is the path of a message in its request, with a final dot.

use std::collections::BTreeMap;
use std::time::Duration;

use sandkeeper_proto::v1;
use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::process_ref::Process;
use sandkeeper_statemachine::Rejection;
use sandkeeper_statemachine::limits::{MAX_LABEL_TEXT_BYTES, MAX_TEXT_BYTES, check_program};

use super::{Fields, invalid};
use crate::access::MAX_FURTHER_PATHS;

const MAX_PROCESS_NAME_BYTES: usize = 63;
const MAX_WATCHER_ID_BYTES: usize = 64;
/// The kernel's limit for the name of an extended attribute, less the prefix "user.".
const MAX_ATTRIBUTE_NAME_BYTES: usize = 250;
/// About what ext4 stores for one file. A supervisor reports no more.
const MAX_ATTRIBUTES_BYTES: usize = 4096;
/// The longest timeout of a process. It keeps deadlines far from overflow.
const MAX_TIMEOUT: Duration = Duration::from_hours(365 * 24);
/// The longest path of a Unix socket.
const MAX_SOCKET_PATH_BYTES: usize = 107;
const MAX_HOST_BYTES: usize = 255;
const MAX_LISTENER_ID_BYTES: usize = 64;
/// RFC 4254 defines the opcodes from 1 to this.
const LAST_TERMINAL_MODE: u32 = 159;
/// SIGRTMAX.
const MAX_SIGNAL: i32 = 64;

/// Checks a task. Agents get it unchanged.
///
/// # Errors
/// Every violation.
pub(crate) fn exec_task(wire: Option<v1::ExecTask>) -> Result<v1::ExecTask, Rejection> {
    let task = wire.and_then(|wire| wire.task).ok_or_else(no_task)?;
    checked(|fields| match &task {
        Task::Command(command) => check_command(fields, "start.task.command.", command),
        Task::ReadFiles(v1::ReadFiles { path, user, .. }) => {
            check_path(fields, "start.task.read_files.path", path);
            check_user(fields, "start.task.read_files.user", user);
        }
        Task::WriteFiles(v1::WriteFiles { path, user, .. }) => {
            check_path(fields, "start.task.write_files.path", path);
            check_user(fields, "start.task.write_files.user", user);
        }
        Task::Start(start) => check_start(fields, "start.task.start.", start),
        Task::Attach(attach) => check_process(fields, "start.task.attach.", attach.process.as_ref()),
        Task::Signal(signal) => check_signal(fields, "start.task.signal.", signal),
        Task::File(file) => check_file_operation(fields, "start.task.file.", "start.task.file.", file),
        Task::Connect(connect) => _ = fields.port("start.task.connect.port", connect.port),
        Task::Socket(socket) => check_socket(fields, socket),
        Task::Job(_) => fields.refuse("start.task.job", "is reserved for the leader; use SubmitJob"),
        Task::Build(_) => fields.refuse("start.task.build", "is reserved for the leader; use StartBuild"),
        Task::ShutDown(_) => fields.refuse("start.task.shut_down", "is reserved for agents; use StopSandbox"),
        Task::ListProcesses(_)
        | Task::Stats(_)
        | Task::BuildLog(_)
        | Task::EgressLog(_)
        | Task::Commit(_)
        | Task::CommitLayer(_) => {}
    })?;
    Ok(v1::ExecTask::from(task))
}

/// The rejection of a task that is missing, or that only a later release knows.
pub(crate) fn no_task() -> Rejection {
    invalid("start.task", "must be set to a task that this node supports, such as command")
}

/// Collects the violations that `check` finds.
pub(crate) fn checked(check: impl FnOnce(&mut Fields)) -> Result<(), Rejection> {
    let mut fields = Fields::default();
    check(&mut fields);
    fields.done()
}

pub(crate) fn check_start(fields: &mut Fields, prefix: &str, start: &v1::StartTask) {
    let mut command = start.command.clone().unwrap_or_default();
    // The supervisor resolves a relative directory.
    if !command.working_dir.starts_with('/') {
        command.working_dir.insert(0, '/');
    }
    check_command(fields, &format!("{prefix}command."), &command);
    if let Some(timeout) = start.timeout {
        let is_valid = Duration::try_from(timeout).is_ok_and(|time| !time.is_zero() && time <= MAX_TIMEOUT);
        fields.require(is_valid, &format!("{prefix}timeout"), "must be positive, and at most 365 days");
    }
    fields.require(start.job_setup.is_none(), &format!("{prefix}job_setup"), "is reserved for agents");
    if !start.name.is_empty() {
        check_process_name(fields, &format!("{prefix}name"), &start.name);
    }
    if start.autostart {
        let mut require = |holds, field, rule: &str| fields.require(holds, &format!("{prefix}{field}"), rule);
        require(start.detach && !start.name.is_empty(), "autostart", "needs a detached process with a name");
        require(command.session == 0, "command.session", "cannot be set with autostart");
        require(
            command.user.is_empty(),
            "command.user",
            "cannot be set with autostart, which runs the process as the sandbox's user",
        );
    }
}

pub(crate) fn check_signal(fields: &mut Fields, prefix: &str, task: &v1::SignalTask) {
    check_process(fields, prefix, task.process.as_ref());
    let rule = format!("must be a signal number from 1 to {MAX_SIGNAL}");
    fields.require((1..=MAX_SIGNAL).contains(&task.signal), &format!("{prefix}signal"), rule);
}

pub(crate) fn check_process(fields: &mut Fields, prefix: &str, process: Option<&v1::ProcessRef>) {
    match process.and_then(|process| process.process.as_ref()) {
        Some(Process::Name(name)) => check_process_name(fields, &format!("{prefix}process.name"), name),
        Some(Process::ProcessId(1..) | Process::Pid(1..)) => {}
        _ => fields.refuse(&format!("{prefix}process"), "must have a name, or a positive process_id or pid"),
    }
}

/// `file` is the prefix of the path and the user, and `options` that of the operation's own fields.
pub(crate) fn check_file_operation(fields: &mut Fields, file: &str, options: &str, task: &v1::FileOperation) {
    check_path(fields, &format!("{file}path"), &task.path);
    check_user(fields, &format!("{file}user"), &task.user);
    match &task.operation {
        None => fields.refuse(&format!("{options}operation"), "must be set"),
        Some(Operation::Move(operation)) => {
            check_path(fields, &format!("{options}destination"), &operation.destination)
        }
        Some(Operation::Write(operation)) => {
            check_mode(fields, &format!("{options}mode"), operation.mode);
            check_attributes(fields, &format!("{options}attributes"), &operation.attributes);
            let field = format!("{options}further_paths");
            let paths = &operation.further_paths;
            let rule = format!("must have at most {MAX_FURTHER_PATHS} paths");
            fields.require(paths.len() <= MAX_FURTHER_PATHS, &field, rule);
            paths.iter().take(MAX_FURTHER_PATHS).for_each(|path| check_path(fields, &field, path));
        }
        Some(Operation::MakeDirectory(operation)) => {
            check_mode(fields, &format!("{options}mode"), operation.mode)
        }
        Some(Operation::PollWatcher(watcher) | Operation::RemoveWatcher(watcher)) => {
            let is_valid = (1..=MAX_WATCHER_ID_BYTES).contains(&watcher.watcher_id.len());
            fields.require(is_valid, &format!("{options}watcher_id"), "must be an id from CreateWatcher");
        }
        Some(_) => {}
    }
}

fn check_socket(fields: &mut Fields, task: &v1::SocketTask) {
    use v1::socket_task::Operation;
    let mut part = Fields::default();
    let is_text = |text: &str, most: usize| text.len() <= most && !text.contains('\0');
    match &task.operation {
        None => part.refuse("operation", "must be set to one that this node supports"),
        Some(Operation::ConnectHost(v1::HostPort { host, port })) => {
            let rule = format!("must have at most {MAX_HOST_BYTES} bytes, without NUL");
            part.require(is_text(host, MAX_HOST_BYTES), "connect_host.host", rule);
            _ = part.port("connect_host.port", *port);
        }
        Some(Operation::ConnectPath(path) | Operation::ListenPath(path)) => {
            let rule = format!("must have 1 to {MAX_SOCKET_PATH_BYTES} bytes, without NUL");
            part.require(!path.is_empty() && is_text(path, MAX_SOCKET_PATH_BYTES), "path", rule);
        }
        Some(Operation::ListenPort(port)) => {
            part.require(u16::try_from(*port).is_ok(), "listen_port", "must be from 0 to 65535");
        }
        Some(Operation::ListenTemporary(_)) => {}
        Some(Operation::Accept(accept)) => {
            let is_valid = (1..=MAX_LISTENER_ID_BYTES).contains(&accept.listener_id.len());
            part.require(is_valid, "accept.listener_id", "must be the id of a listener");
        }
    }
    fields.merge("start.task.socket.", part);
}

fn check_mode(fields: &mut Fields, field: &str, mode: Option<u32>) {
    fields.require(mode.is_none_or(|mode| mode <= 0o7777), field, "must be at most octal 7777");
}

fn check_attributes(fields: &mut Fields, field: &str, attributes: &BTreeMap<String, String>) {
    let is_name =
        |name: &String| (1..=MAX_ATTRIBUTE_NAME_BYTES).contains(&name.len()) && !name.contains('\0');
    let rule = format!("must have names of 1 to {MAX_ATTRIBUTE_NAME_BYTES} bytes, without NUL");
    fields.require(attributes.keys().all(is_name), field, rule);
    let bytes: usize = attributes.iter().map(|(name, value)| "user.".len() + name.len() + value.len()).sum();
    let rule =
        format!("must have at most {MAX_ATTRIBUTES_BYTES} bytes, including \"user.\" before each name");
    fields.require(bytes <= MAX_ATTRIBUTES_BYTES, field, rule);
}

fn check_process_name(fields: &mut Fields, field: &str, name: &str) {
    let is_valid = name.len() <= MAX_PROCESS_NAME_BYTES
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    let rule = format!(
        "must begin with a letter, and have at most {MAX_PROCESS_NAME_BYTES} letters, digits, '-', '_' and '.'"
    );
    fields.require(is_valid, field, rule);
}

fn check_command(fields: &mut Fields, prefix: &str, command: &v1::ExecCommand) {
    let mut part = Fields::default();
    let words = command.command.len();
    match v1::SessionKind::try_from(command.session) {
        Ok(v1::SessionKind::Unspecified) => part.require(words > 0, "command", "must have a program"),
        Ok(v1::SessionKind::Shell) => {
            part.require(words <= 1, "command", "must be empty or one command line in a SHELL session");
        }
        Ok(v1::SessionKind::Sftp) => {
            part.require(words == 0, "command", "must be empty in an SFTP session");
            part.require(command.terminal.is_none(), "terminal", "must not be set in an SFTP session");
            part.require(command.stdin, "stdin", "must be true in an SFTP session");
        }
        Err(_) => part.refuse("session", "must be a kind that this node supports"),
    }
    part.check(check_program(&command.command, &command.envs, &command.working_dir));
    check_user(&mut part, "user", &command.user);
    let are_modes = command.terminal_modes.keys().all(|code| (1..=LAST_TERMINAL_MODE).contains(code));
    part.require(are_modes, "terminal_modes", format!("must have opcodes from 1 to {LAST_TERMINAL_MODE}"));
    fields.merge(prefix, part);
}

fn check_user(fields: &mut Fields, field: &str, user: &str) {
    let is_valid = user.len() <= MAX_LABEL_TEXT_BYTES && !user.contains('\0');
    fields.require(is_valid, field, format!("must have at most {MAX_LABEL_TEXT_BYTES} bytes, without NUL"));
}

fn check_path(fields: &mut Fields, field: &str, path: &str) {
    let is_valid = !path.is_empty() && path.len() <= MAX_TEXT_BYTES && !path.contains('\0');
    fields.require(is_valid, field, format!("must have 1 to {MAX_TEXT_BYTES} bytes, without NUL"));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn refused(task: Task) -> Vec<String> {
        let Err(Rejection::Invalid(violations)) = exec_task(Some(v1::ExecTask::from(task))) else {
            panic!("it is refused")
        };
        violations.into_iter().map(|violation| violation.field).collect()
    }

    #[test]
    fn every_violation_is_named() {
        let bad = v1::ExecCommand {
            command: vec!["a\0b".into()],
            envs: BTreeMap::from([("A=B".into(), String::new())]),
            working_dir: "relative".into(),
            user: "u".repeat(MAX_LABEL_TEXT_BYTES + 1),
            ..v1::ExecCommand::default()
        };
        let names =
            ["envs", "command", "working_dir", "user"].map(|name| format!("start.task.command.{name}"));
        assert_eq!(refused(Task::Command(bad)), names);
        assert_eq!(refused(Task::ReadFiles(v1::ReadFiles::default())), ["start.task.read_files.path"]);
        assert_eq!(refused(Task::WriteFiles(v1::WriteFiles::default())), ["start.task.write_files.path"]);
        assert!(exec_task(None).is_err());
        let good = v1::ExecCommand { command: vec!["true".into()], ..v1::ExecCommand::default() };
        let good = v1::ExecTask::from(Task::Command(good));
        assert_eq!(exec_task(Some(good.clone())).unwrap(), good);
    }

    #[test]
    fn sessions_are_checked_by_their_kind() {
        let session = |session: i32, words: usize| {
            Task::Command(v1::ExecCommand {
                command: vec!["ls".into(); words],
                session,
                ..Default::default()
            })
        };
        let shell = v1::SessionKind::Shell.into();
        let sftp = v1::SessionKind::Sftp.into();
        assert!(exec_task(Some(v1::ExecTask::from(session(shell, 0)))).is_ok());
        assert_eq!(refused(session(shell, 2)), ["start.task.command.command"]);
        assert_eq!(refused(session(sftp, 1)), ["start.task.command.command", "start.task.command.stdin"]);
        assert_eq!(refused(session(99, 1)), ["start.task.command.session"]);
    }

    #[test]
    fn autostart_needs_a_name_and_no_user() {
        let start = |name: &str, user: &str, variable: &str| {
            let command = Some(v1::ExecCommand {
                command: vec!["true".into()],
                user: user.into(),
                envs: [(variable.to_owned(), "value".to_owned())].into(),
                ..Default::default()
            });
            Task::Start(v1::StartTask {
                command,
                detach: true,
                name: name.into(),
                autostart: true,
                ..Default::default()
            })
        };
        exec_task(Some(v1::ExecTask::from(start("web", "", "PORT")))).unwrap();
        let fields = ["autostart", "command.user"].map(|field| format!("start.task.start.{field}"));
        assert_eq!(refused(start("", "root", "TOKEN")), fields);
    }

    #[test]
    fn process_tasks_are_checked_up_to_their_limits() {
        let start = |name: String, timeout: Duration| {
            let command = Some(v1::ExecCommand { command: vec!["true".into()], ..Default::default() });
            Task::Start(v1::StartTask {
                command,
                detach: true,
                timeout: timeout.try_into().ok(),
                name,
                ..Default::default()
            })
        };
        let signal = |process, signal| {
            let process = Some(v1::ProcessRef { process: Some(process) });
            Task::Signal(v1::SignalTask { process, signal, tree: false })
        };
        for task in [start("n".repeat(63), MAX_TIMEOUT), signal(Process::Pid(1), 64)] {
            exec_task(Some(v1::ExecTask::from(task))).unwrap();
        }
        for task in [start("n".repeat(64), MAX_TIMEOUT * 2), start("1st".into(), Duration::ZERO)] {
            assert_eq!(refused(task), ["start.task.start.timeout", "start.task.start.name"]);
        }
        for task in [signal(Process::Pid(-1), 65), signal(Process::ProcessId(0), 0)] {
            assert_eq!(refused(task), ["start.task.signal.process", "start.task.signal.signal"]);
        }
        assert_eq!(refused(Task::Start(v1::StartTask::default())), ["start.task.start.command.command"]);
        assert_eq!(refused(Task::Attach(v1::AttachTask::default())), ["start.task.attach.process"]);
        assert_eq!(refused(Task::Connect(v1::ConnectTask { port: 65_536 })), ["start.task.connect.port"]);
    }
}
