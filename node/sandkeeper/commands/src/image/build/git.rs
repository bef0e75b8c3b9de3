//! Checks out a Git repository as a build context, with the user's own `git` and credentials. Everything here blocks.

use std::collections::HashSet;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

/// `URL[#REF[:DIRECTORY]]`.
pub struct Repository<'a> {
    url: &'a str,
    reference: &'a str,
    pub directory: &'a str,
}

impl<'a> Repository<'a> {
    /// Recognizes the forms that Docker does.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (url, fragment) = text.split_once('#').unwrap_or((text, ""));
        let is_git = match url.split_once("://") {
            Some(("http" | "https", _)) => Path::new(url).extension().is_some_and(|suffix| suffix == "git"),
            Some((scheme, _)) => ["git", "ssh"].contains(&scheme),
            None => url.split_once(':').is_some_and(|(host, _)| host.contains('@') && !host.contains('/')),
        };
        let (reference, directory) = fragment.split_once(':').unwrap_or((fragment, ""));
        let reference = if reference.is_empty() { "HEAD" } else { reference };
        is_git.then_some(Self { url, reference, directory: directory.trim_start_matches('/') })
    }

    /// Whether the URL has a password or a token, which `.git` would then contain.
    pub fn has_credentials(&self) -> bool {
        self.url.starts_with("http") && self.url.split('/').nth(2).is_some_and(|host| host.contains('@'))
    }

    /// Checks it out with its submodules in an empty directory.
    pub fn check_out(&self, dir: &Path) -> Result<()> {
        git(dir, &["init", "--quiet"])?;
        git(dir, &["remote", "add", "--", "origin", self.url])?;
        // A static web server cannot send a shallow history.
        git(dir, &["fetch", "--quiet", "--depth=1", "--", "origin", self.reference])
            .or_else(|_| git(dir, &["fetch", "--quiet", "--", "origin", self.reference]))?;
        git(dir, &["checkout", "--quiet", "FETCH_HEAD"])?;
        git(dir, &["submodule", "--quiet", "update", "--init", "--recursive"])?;
        check_names(dir)
    }
}

/// On a disk that ignores case, Git keeps one of two names that differ only in case, and succeeds.
fn check_names(dir: &Path) -> Result<()> {
    if !dir.join(".GIT").exists() {
        return Ok(());
    }
    let mut seen = HashSet::new();
    for name in git(dir, &["ls-files", "-z", "--recurse-submodules"])?.split_terminator('\0') {
        let is_new = seen.insert(name.to_lowercase());
        ensure!(is_new, "{name} differs from another file only in case, which this machine's disk ignores");
    }
    Ok(())
}

/// Returns the standard output.
fn git(dir: &Path, args: &[&str]) -> Result<String> {
    // The files must not depend on the user's settings, and a stalled transfer must end.
    const SETTINGS: [&str; 5] = [
        "core.autocrlf=false",
        "core.eol=lf",
        "core.symlinks=true",
        "http.lowSpeedLimit=1",
        "http.lowSpeedTime=60",
    ];
    let mut command = Command::new(if cfg!(windows) { "git" } else { "sh" });
    if !cfg!(windows) {
        command.args(["-c", r#"umask 022; exec git "$@""#, "sh"]);
    }
    command
        .args(SETTINGS.iter().flat_map(|setting| ["-c", setting]))
        .args(args)
        .current_dir(dir)
        .stdin(Stdio::null());
    // In a hook, these name the user's own repository.
    for name in ["GIT_DIR", "GIT_COMMON_DIR", "GIT_WORK_TREE", "GIT_INDEX_FILE", "GIT_OBJECT_DIRECTORY"] {
        command.env_remove(name);
    }
    let output = command.output().context("cannot run git")?;
    ensure!(
        output.status.success(),
        "git {} failed: {}",
        args[0],
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
