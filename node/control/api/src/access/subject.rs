//! Selects the parts of a request that the audit log may hold. Arguments, variables and contents are never among them.

use std::fmt::Display;

use sandkeeper_proto::v1::exec_task::Task;
use sandkeeper_proto::v1::file_operation::Operation;
use sandkeeper_proto::v1::process_ref::Process;
use sandkeeper_proto::v1::{self, SessionKind};
use sandkeeper_statemachine::{Label, SandboxId, SandboxName, SandboxRef};
use sandkeeper_telemetry::audit::Line;

use super::actions::{CREATE, Logged, logged};

/// The most files of a write beside its first.
pub(crate) const MAX_FURTHER_PATHS: usize = 255;

/// What a call does, and to what.
#[derive(Default)]
pub(crate) struct Subject {
    /// `None`: only a refusal is logged.
    pub(super) action: Option<&'static str>,
    /// Whether the call named another namespace's or owner's sandbox, which its caller is told does not exist.
    pub is_hidden: bool,
    is_change: bool,
    is_found: bool,
    namespace: Option<Label>,
    name: Option<Label>,
    id: Option<SandboxId>,
    details: Vec<(&'static str, String)>,
    /// The further files of a write. Each gets a line of its own.
    pub(super) further_paths: Vec<String>,
}

impl Subject {
    /// The subject of an RPC. One that runs a task gets its action from [`Self::task`].
    pub(super) fn for_method(method: &str) -> Self {
        match logged(method) {
            Some(Logged::Always(action)) => Self { action: Some(action), ..Self::default() },
            Some(Logged::Change(action)) => Self { action: Some(action), is_change: true, ..Self::default() },
            Some(Logged::ByHandler | Logged::Never) | None => Self::default(),
        }
    }

    /// The subject of one create in a batch or a stream.
    pub(super) fn for_create(sandbox: &v1::Sandbox) -> Self {
        Self {
            action: Some(CREATE),
            is_change: true,
            namespace: sandbox.namespace.parse().ok(),
            name: sandbox.name.parse().ok(),
            id: sandbox.sandbox_id.parse().ok(),
            ..Self::default()
        }
    }

    /// Whether it is logged only for callers with credentials, and takes its details from its command.
    pub(crate) fn is_change(&self) -> bool {
        self.is_change
    }

    /// The sandbox that the call has found.
    pub(super) fn found_sandbox(&self) -> Option<&SandboxId> {
        self.id.as_ref().filter(|_| self.is_found && !self.is_hidden)
    }

    /// Sets a sandbox as a command names it, unless it was found already.
    pub(crate) fn target(&mut self, target: &SandboxRef) {
        match target {
            _ if self.is_found => {}
            SandboxRef::Id { id, .. } => self.id = Some(id.clone()),
            SandboxRef::Name(name) => {
                self.namespace = Some(name.namespace.clone());
                self.name = Some(name.name.clone());
            }
        }
    }

    /// Sets the namespace, if the text is a valid one.
    pub(crate) fn namespace(&mut self, namespace: &str) {
        self.namespace = namespace.parse().ok();
    }

    /// Sets the sandbox that was found.
    pub(crate) fn sandbox(&mut self, id: &SandboxId, name: &SandboxName) {
        self.namespace = Some(name.namespace.clone());
        self.name = Some(name.name.clone());
        self.id = Some(id.clone());
        self.is_found = true;
    }

    /// Sets something of a namespace that is no sandbox.
    pub(crate) fn object(&mut self, namespace: &Label, name: impl Display) {
        self.namespace = Some(namespace.clone());
        self.detail("object", name);
    }

    /// Sets the sign-in of a verified JWT.
    pub(crate) fn sign_in(&mut self) {
        self.action = Some("sign-in");
    }

    /// Sets a control node, as the request names it.
    pub(crate) fn member(&mut self, member: &str) {
        self.detail("member", member);
    }

    /// Sets the resume of a task. The node that started it may have died before it wrote its line.
    pub(crate) fn resume(&mut self, sandbox_id: &str) {
        self.action = Some("task.resume");
        self.id = sandbox_id.parse().ok();
    }

    /// Sets a task, and the sandbox as the request names it.
    pub(crate) fn task(&mut self, sandbox: Option<&v1::SandboxRef>, task: &Task) {
        if let Some(sandbox) = sandbox {
            self.namespace(&sandbox.namespace);
            self.name = sandbox.name.parse().ok();
            self.id = sandbox.sandbox_id.parse().ok();
        }
        self.action = Some(match task {
            Task::Command(command) => self.command("exec", Some(command)),
            Task::Start(start) => {
                self.command(if start.detach { "process.start" } else { "exec" }, start.command.as_ref())
            }
            Task::Attach(attach) => self.process("process.attach", attach.process.as_ref()),
            Task::Signal(signal) => self.process("process.signal", signal.process.as_ref()),
            Task::ReadFiles(read) => self.file("file.read", &read.path, &read.user),
            Task::WriteFiles(write) => self.file("file.write", &write.path, &write.user),
            Task::File(file) => {
                let action = match &file.operation {
                    Some(Operation::Read(_)) => "file.read",
                    Some(Operation::Write(write)) => {
                        self.further_paths =
                            write.further_paths.iter().take(MAX_FURTHER_PATHS).cloned().collect();
                        "file.write"
                    }
                    Some(Operation::List(_)) => "file.list",
                    Some(Operation::Remove(_)) => "file.remove",
                    Some(Operation::MakeDirectory(_)) => "file.mkdir",
                    Some(Operation::Watch(_) | Operation::CreateWatcher(_)) => "file.watch",
                    Some(Operation::Move(to)) => {
                        self.detail("destination", &to.destination);
                        "file.move"
                    }
                    Some(Operation::Stat(_) | Operation::PollWatcher(_) | Operation::RemoveWatcher(_))
                    | None => return,
                };
                self.file(action, &file.path, &file.user)
            }
            Task::Connect(connect) => {
                self.detail("port", connect.port);
                "connect"
            }
            Task::Socket(socket) => self.socket(socket),
            Task::Job(_) => "job",
            Task::Build(_) => "build",
            Task::ListProcesses(_)
            | Task::Stats(_)
            | Task::BuildLog(_)
            | Task::EgressLog(_)
            | Task::ShutDown(_)
            | Task::Commit(_)
            | Task::CommitLayer(_) => return,
        });
    }

    /// This and the next three methods add the details of a task, and return its action.
    fn command(&mut self, action: &'static str, command: Option<&v1::ExecCommand>) -> &'static str {
        let Some(command) = command else { return action };
        self.detail("user", &command.user);
        if command.terminal.is_some() {
            self.detail("terminal", true);
        }
        match (command.session(), command.command.first()) {
            (SessionKind::Sftp, _) => return "sftp",
            (SessionKind::Shell, None) => return "shell",
            (SessionKind::Unspecified, Some(program)) if is_plain_path(program) => {
                self.detail("program", program)
            }
            // The first word of a session is a whole command line.
            _ => {}
        }
        action
    }

    fn process(&mut self, action: &'static str, process: Option<&v1::ProcessRef>) -> &'static str {
        match process.and_then(|process| process.process.as_ref()) {
            Some(Process::ProcessId(id)) => self.detail("process", id),
            Some(Process::Name(name)) => self.detail("process", name),
            Some(Process::Pid(pid)) => self.detail("pid", pid),
            None => {}
        }
        action
    }

    fn socket(&mut self, task: &v1::SocketTask) -> &'static str {
        use v1::socket_task::Operation;
        match &task.operation {
            Some(Operation::ConnectHost(v1::HostPort { port, .. }) | Operation::ListenPort(port)) => {
                self.detail("port", port)
            }
            Some(Operation::ConnectPath(path) | Operation::ListenPath(path)) => self.detail("path", path),
            Some(Operation::Accept(_)) => return "accept",
            Some(Operation::ListenTemporary(_)) | None => {}
        }
        if task.is_reverse() { "listen" } else { "connect" }
    }

    fn file(&mut self, action: &'static str, path: &str, user: &str) -> &'static str {
        self.detail("path", path);
        self.detail("user", user);
        action
    }

    /// Sets a further field.
    pub(crate) fn detail(&mut self, key: &'static str, value: impl Display) {
        self.details.retain(|(earlier, _)| *earlier != key);
        self.details.push((key, value.to_string()));
    }

    /// `own` is the caller's namespace, which applies if the request names none. `path` replaces the subject's own.
    pub(super) fn add_to(&self, line: &mut Line, own: Option<&Label>, path: Option<&String>) {
        line.add_some("namespace", self.namespace.as_ref().or(own))
            .add_some("sandbox", self.name.as_ref())
            .add_some("sandbox_id", self.id.as_ref());
        for (key, value) in &self.details {
            line.add(key, path.filter(|_| *key == "path").unwrap_or(value));
        }
    }
}

/// A user may pass a whole command line, or `PASSWORD=…`, as the program by mistake.
fn is_plain_path(program: &str) -> bool {
    program.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._+-".contains(&byte))
}
