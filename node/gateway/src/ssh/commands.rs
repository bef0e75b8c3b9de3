//! The commands that the gateway runs itself, and the names of boxes.

use std::fmt;

/// A user name with this prefix selects a box. No local account has such a name, so nobody selects one by accident.
const USER_PREFIX: &str = "box+";
/// A user name with this prefix names the key's namespace, and may select a box: `ns+NAMESPACE` or `ns+NAMESPACE+BOX`.
const NAMESPACE_PREFIX: &str = "ns+";
const DEFAULT_BOX: &str = "default";
const MAX_NAME_CHARS: usize = 32;

pub(super) const HELP: &str = "\
Usage: ssh HOST [COMMAND]

Without a command, you get a shell in your default box, which is created or woken first.

  spinup NAME             Create the box NAME, or wake it
  spinup NAME --template NAMESPACE/TEMPLATE
                          Create it from a shared template
  spinup NAME --cold      Restart it, and keep only the files on its volumes
  connect NAME [COMMAND]  Run a command in it, or a shell (use ssh -t)
  remove NAME             Delete it with all of its files
  list                    List your boxes
  whoami                  Show your key and namespace
  help                    Show this text

Any other command runs in your default box. To run a program with one of these names: ssh HOST command whoami
To use another box, also with scp, sftp, rsync, git and -L: ssh box+NAME@HOST
";

/// Why a command line or a user name is invalid. The text is for the user.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum UsageError {
    #[error(
        "{0:?} is not a valid box name; use 1 to {MAX_NAME_CHARS} lowercase letters, digits and inner hyphens"
    )]
    BoxName(String),
    #[error("usage: {0}")]
    Arguments(&'static str),
}

/// A valid name of a box, which is unique among the boxes of one key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BoxName(String);

impl BoxName {
    pub(super) fn parse(text: &str) -> Result<Self, UsageError> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if (1..=MAX_NAME_CHARS).contains(&text.len())
            && text.bytes().all(is_allowed)
            && text.trim_matches('-') == text
        {
            return Ok(Self(text.to_owned()));
        }
        Err(UsageError::BoxName(text.chars().take(2 * MAX_NAME_CHARS).collect()))
    }

    /// The box that an SSH user name selects.
    pub(super) fn from_user_name(user: &str) -> Result<Self, UsageError> {
        let after_namespace = || Some(user.strip_prefix(NAMESPACE_PREFIX)?.split_once('+')?.1);
        Self::parse(user.strip_prefix(USER_PREFIX).or_else(after_namespace).unwrap_or(DEFAULT_BOX))
    }

    pub(super) fn is_default(&self) -> bool {
        self.0 == DEFAULT_BOX
    }
}

impl fmt::Display for BoxName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(&self.0)
    }
}

/// The namespace that an SSH user name names.
pub(super) fn namespace_of_user(user: &str) -> Option<&str> {
    user.strip_prefix(NAMESPACE_PREFIX)?.split('+').next()
}

/// A command of the gateway.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Command {
    Spinup { name: BoxName, cold: bool, template: Option<String> },
    Connect { name: BoxName, command: Option<String> },
    Remove(BoxName),
    List,
    Whoami,
    Help,
}

impl Command {
    /// `None`: the line is for the box's shell.
    pub(super) fn parse(line: &str) -> Result<Option<Self>, UsageError> {
        let (verb, rest) = first_word(line);
        // No command but `connect` has more than three arguments, so a fourth suffices to reject a line.
        let arguments: Vec<_> = rest.split_ascii_whitespace().take(4).collect();
        Ok(Some(match (verb, arguments.as_slice()) {
            ("list", []) => Self::List,
            ("whoami", []) => Self::Whoami,
            ("help", []) => Self::Help,
            ("spinup", [name]) => Self::Spinup { name: BoxName::parse(name)?, cold: false, template: None },
            ("spinup", [name, "--cold"] | ["--cold", name]) => {
                Self::Spinup { name: BoxName::parse(name)?, cold: true, template: None }
            }
            ("spinup", [name, "--template", template] | ["--template", template, name]) => Self::Spinup {
                name: BoxName::parse(name)?,
                cold: false,
                template: Some((*template).to_owned()),
            },
            ("spinup", _) => {
                return Err(UsageError::Arguments(
                    "spinup NAME [--cold] or spinup NAME --template NAMESPACE/TEMPLATE",
                ));
            }
            ("connect", []) => return Err(UsageError::Arguments("connect NAME [COMMAND]")),
            ("connect", _) => {
                let (name, command) = first_word(rest);
                let command = (!command.is_empty()).then(|| command.to_owned());
                Self::Connect { name: BoxName::parse(name)?, command }
            }
            ("remove", [name]) => Self::Remove(BoxName::parse(name)?),
            ("remove", _) => return Err(UsageError::Arguments("remove NAME")),
            _ => return Ok(None),
        }))
    }
}

fn first_word(text: &str) -> (&str, &str) {
    let text = text.trim_ascii_start();
    let (word, rest) = text.split_once(|letter: char| letter.is_ascii_whitespace()).unwrap_or((text, ""));
    (word, rest.trim_ascii_start())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gateway_commands_are_parsed() {
        let name = || BoxName::parse("work").unwrap();
        let parsed = |line| Command::parse(line).unwrap();
        assert_eq!(parsed(" list\n"), Some(Command::List));
        assert_eq!(
            parsed("spinup --cold work"),
            Some(Command::Spinup { name: name(), cold: true, template: None })
        );
        assert_eq!(parsed("connect work "), Some(Command::Connect { name: name(), command: None }));
        let command = Some("echo 'a  b' ".to_owned());
        assert_eq!(parsed("connect  work echo 'a  b' "), Some(Command::Connect { name: name(), command }));
        for line in ["", "ls", "whoami && id", "command list", "list;", "help cd"] {
            assert_eq!(parsed(line), None, "{line}");
        }
        for line in
            ["spinup", "spinup a b", "spinup --cold", "connect", "connect ../a", "remove a b", "remove A"]
        {
            assert!(Command::parse(line).is_err(), "{line}");
        }
    }

    #[test]
    fn only_a_prefixed_user_name_selects_a_box() {
        assert!(BoxName::from_user_name("work").unwrap().is_default());
        assert_eq!(BoxName::from_user_name("box+work"), BoxName::parse("work"));
        assert!(BoxName::from_user_name("box+").is_err());
        assert!(BoxName::from_user_name("ns+team").unwrap().is_default());
        assert_eq!(BoxName::from_user_name("ns+team+work"), BoxName::parse("work"));
        let users = ["ns+team", "ns+team+work", "box+team", "team"];
        assert_eq!(users.map(namespace_of_user), [Some("team"), Some("team"), None, None]);
        assert!(!BoxName::from_user_name("box+\x1b[2J").unwrap_err().to_string().contains('\x1b'));
    }

    #[test]
    fn fuzz_ssh_commands() {
        let samples = vec![b"connect work ls -l".to_vec(), b"spinup work --cold".to_vec()];
        test_fuzz::fuzz!("ssh commands", samples, |bytes: &[u8]| {
            Command::parse(&String::from_utf8_lossy(bytes)).is_ok()
        });
    }
}
