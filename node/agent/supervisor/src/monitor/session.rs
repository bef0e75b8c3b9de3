//! Prepares a command as an SSH server would: the user's shell, in the user's home.

use std::collections::BTreeMap;
use std::path::Path;

use sandkeeper_proto::v1::{self, SessionKind, TunnelFailureKind};

use crate::message::Failure;
use crate::spawn::Launch;
use crate::user::Accounts;

/// A control node puts this before a session's command, so that a supervisor without sessions finds no program to run.
const MARKER: &str = ":session";
const DEFAULT_SHELL: &str = "/bin/sh";

/// What a session runs.
pub(super) struct Session {
    pub(super) launch: Launch,
    pub(super) command: Vec<String>,
}

impl Session {
    /// Also sets the variables of a login in `envs`. Returns `None` for a command that is not a session.
    pub(super) fn new(
        spec: &v1::ExecCommand,
        uid: u32,
        home: &Path,
        envs: &mut BTreeMap<String, String>,
    ) -> Result<Option<Self>, Failure> {
        let kind = SessionKind::try_from(spec.session).map_err(|_| {
            let reason =
                "the sandbox's supervisor does not support this session; restart the sandbox to upgrade it";
            Failure::new(TunnelFailureKind::NotSupported, reason)
        })?;
        if kind == SessionKind::Unspecified {
            return Ok(None);
        }
        let accounts = Accounts::load();
        let shell = accounts.shell(uid).filter(|shell| is_usable(shell.as_ref())).unwrap_or(DEFAULT_SHELL);
        let name = accounts.user_name(uid).map_or_else(|| uid.to_string(), str::to_owned);
        envs.insert("SHELL".to_owned(), shell.to_owned());
        envs.entry("HOME".to_owned()).or_insert_with(|| home.to_string_lossy().into_owned());
        for variable in ["USER", "LOGNAME"] {
            envs.entry(variable.to_owned()).or_insert_with(|| name.clone());
        }
        // The marker is not a part of the command.
        let words = match &spec.command[..] {
            [marker, words @ ..] if marker == MARKER => words,
            words => words,
        };
        let (launch, command) = match (kind, words.first()) {
            (SessionKind::Sftp, _) => (Launch::Sftp, Vec::new()),
            (_, Some(line)) => (Launch::ShellCommand, vec![shell, "-c", line.as_str()]),
            (_, None) => (Launch::LoginShell, vec![shell]),
        };
        Ok(Some(Self { launch, command: command.into_iter().map(str::to_owned).collect() }))
    }
}

/// Images often give their user a shell that refuses logins, or one that is not installed.
fn is_usable(shell: &Path) -> bool {
    shell.is_absolute() && shell.is_file() && !shell.ends_with("nologin") && !shell.ends_with("false")
}
