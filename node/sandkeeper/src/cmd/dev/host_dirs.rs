//! `dev --host-dir`: offers whose defaults suit a developer's own project.

use std::env::current_exe;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use nix::unistd::geteuid;
use sandkeeper_agent::HostDir;
use sandkeeper_agent_shim::container::has_idmapped_mounts;
use sandkeeper_cli_base::parse::ParseError;
use sandkeeper_daemons::agent::host_dir;

/// Parses an offer, which is writable unless it has `:ro`. Blocks.
pub(super) fn parse(text: &str) -> Result<HostDir, ParseError> {
    let (name, rest) = host_dir(text)?;
    let mut dir = HostDir::parse(&name, &rest, true)?;
    let found = dir.path.canonicalize().and_then(|path| Ok((path.metadata()?, path)));
    let (found, path) =
        found.map_err(|error| format!("{}: {error}; expected {}", dir.path.display(), HostDir::SYNTAX))?;
    if path.to_str().is_none_or(|path| path.contains(',')) {
        return Err("the path must be UTF-8, without commas".into());
    }
    // Under sudo, the developer must still own what a sandbox writes.
    let wants_owner = geteuid().is_root() && found.uid() != 0 && found.gid() != 0;
    // A shared folder has no idmapped mounts. The machine that shares it decides who owns new files.
    dir.as_owner |= wants_owner && !lacks_idmapped_mounts(&path);
    Ok(dir)
}

/// False if the probe fails, so that the agent reports the cause. Blocks.
fn lacks_idmapped_mounts(dir: &Path) -> bool {
    let probed = current_exe().and_then(|program| has_idmapped_mounts(&program, dir));
    matches!(probed, Ok(false))
}

/// The banner's paragraph, with an empty line at its end.
pub(super) fn banner(dirs: &[HostDir]) -> String {
    let line = |dir: &HostDir| {
        let access = if dir.writable { "read and change" } else { "read" };
        format!("With `--mount-host {}:/PATH`, a container can {access} {}.\n", dir.name, dir.path.display())
    };
    dirs.iter().map(line).chain(dirs.first().map(|_| "\n".to_owned())).collect()
}
