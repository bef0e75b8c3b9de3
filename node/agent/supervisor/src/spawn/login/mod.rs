//! Prepares a user's account for an SSH session, as `useradd` and sshd would.

mod skeleton;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

use crate::rootfs::home::{SKELETON, VOLUME};
use crate::rootfs::passwd;
use crate::user::{User, read_regular};

/// The files of variables that Debian's sshd reads. The first has precedence.
const VARIABLE_FILES: [&str; 2] = ["/etc/default/locale", "/etc/environment"];
/// The scripts that sshd runs before a session. Only the first that exists is run.
const RC_FILES: [&str; 2] = [".ssh/rc", "/etc/ssh/sshrc"];

/// Makes `/etc/passwd` describe the user, because many programs look there for the home, and not at `HOME`. A full disk
/// keeps the file as it is. Also adds the system's variables that `envs` lacks.
pub(super) fn prepare(user: &User, home: &Path, envs: &mut BTreeMap<String, String>) {
    let ids = (user.uid, user.gid);
    let is_volume = home == Path::new(VOLUME);
    let _ = passwd::update("/etc/passwd".as_ref(), ids, &home.to_string_lossy(), is_volume);
    for file in VARIABLE_FILES {
        for (name, value) in variables(&read_regular(file.as_ref())).rev() {
            envs.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
}

/// Parses lines of `NAME=VALUE`, each with an optional `export` and optional quotes.
fn variables(text: &str) -> impl DoubleEndedIterator<Item = (&str, &str)> {
    text.lines().map(str::trim).filter_map(|line| {
        let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once('=')?;
        let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
        let unquoted = ['"', '\''].iter().find_map(|quote| value.strip_prefix(*quote)?.strip_suffix(*quote));
        (is_name && !value.contains('\0')).then_some((name, unquoted.unwrap_or(value)))
    })
}

/// Gives an older home volume the image's start-up files, once. Call it as the user, who can put links into the home. After a
/// failure, the next session tries again.
pub(super) fn fill_home(home: &Path) {
    if home == Path::new(VOLUME) {
        let _ = skeleton::copy_once(SKELETON.as_ref(), home);
    }
}

/// The script to run before the shell. The working directory must be the home. `is_isolated`: `/etc` is not the host's.
pub(super) fn rc_file(is_isolated: bool) -> Option<&'static Path> {
    let mut files = RC_FILES.into_iter().map(Path::new);
    files.find(|file| (is_isolated || file.is_relative()) && file.is_file())
}

/// Runs such a script with the session's output, and waits for it. Its exit code is ignored.
pub(super) fn run_rc(file: &Path, envs: &BTreeMap<String, String>) {
    if let Err(error) = Command::new("/bin/sh").arg(file).env_clear().envs(envs).stdin(Stdio::null()).status()
    {
        let _ = writeln!(io::stderr(), "sandkeeper: cannot run {}: {error}", file.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_variables_may_have_quotes_and_comments() {
        let text = "# A=1\nB=\"x y\"\n export C='1=2'\nD E=3\n=4\nF=\nG\n";
        assert_eq!(variables(text).collect::<Vec<_>>(), [("B", "x y"), ("C", "1=2"), ("F", "")]);
    }
}
