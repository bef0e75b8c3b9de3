//! `dev --host-dir`: offers whose defaults suit a developer's own project.

use std::env::current_exe;
use std::io;
use std::os::unix::fs::MetadataExt as _;

use nix::unistd::geteuid;
use rustix::fs::{StatVfsMountFlags, statvfs};
use sandkeeper_agent::HostDir;
use sandkeeper_agent_shim::container::has_idmapped_mounts;
use sandkeeper_cli_base::output::warning;
use sandkeeper_cli_base::parse::ParseError;
use sandkeeper_daemons::agent::host_dir;
use sandkeeper_redaction::shell_word;

/// Parses an offer, which is writable unless it has `:ro`. Blocks.
pub(super) fn parse(text: &str) -> Result<HostDir, ParseError> {
    let (name, rest) = host_dir(text)?;
    let dir = HostDir::parse(&name, &rest, true)?;
    let path = dir.path.canonicalize();
    let path =
        path.map_err(|error| format!("{}: {error}; expected {}", dir.path.display(), HostDir::SYNTAX))?;
    if path.to_str().is_none_or(|path| path.contains(',')) {
        return Err("the path must be UTF-8, without commas".into());
    }
    Ok(dir)
}

/// Under sudo, the developer must still own what a sandbox writes. This adds `:owner` if the file system supports it, and
/// otherwise warns of what differs. `userns`: the agents have `--userns`. Blocks.
pub(super) fn keep_owner(dir: &mut HostDir, userns: bool) -> io::Result<()> {
    let found = dir.path.metadata()?;
    if dir.as_owner || !geteuid().is_root() || found.uid() == 0 || found.gid() == 0 {
        return Ok(());
    }
    // If the probe itself fails, the start of a container reports the cause.
    dir.as_owner = has_idmapped_mounts(&current_exe()?, &dir.path).unwrap_or(true);
    if dir.as_owner || !dir.writable {
        return Ok(());
    }
    let path = shell_word(&dir.path.to_string_lossy());
    if userns || statvfs(&dir.path)?.f_flag.contains(StatVfsMountFlags::NOSUID) {
        warning(&format!(
            "{path} has no idmapped mounts, so its file system decides who owns the files that containers create"
        ));
    } else {
        // The agent would refuse the writable offer, and not start.
        dir.writable = false;
        warning(&format!(
            "{path} is offered read-only, because a container could leave a setuid program of root in it; to make it \
             writable, run `sudo mount --bind -o nosuid {path} {path}`, and start `dev` again"
        ));
    }
    Ok(())
}

/// The banner's paragraph, with an empty line at its end.
pub(super) fn banner(dirs: &[HostDir]) -> String {
    let line = |dir: &HostDir| {
        let access = if dir.writable { "read and change" } else { "read" };
        format!("With `--mount-host {}:/PATH`, a container can {access} {}.\n", dir.name, dir.path.display())
    };
    dirs.iter().map(line).chain(dirs.first().map(|_| "\n".to_owned())).collect()
}
