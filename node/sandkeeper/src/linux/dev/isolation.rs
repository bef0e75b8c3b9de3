//! Decides whether the agents of `dev` run containers, and says in the banner what is isolated.

use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::Path;
use std::{fs, io};

use anyhow::anyhow;
use sandkeeper_agent::images::DIRECTORY;
use sandkeeper_agent::internal::apparmor;
use sandkeeper_agent::{ContainerSupport, check_containers};
use sandkeeper_cli_base::error::CliError;
use sandkeeper_daemons::agent::Runtime;

/// How the sandboxes of a cluster are run.
#[derive(Debug)]
pub struct Isolation {
    /// The value of `--runtime`.
    chosen: Option<Runtime>,
    /// What the host offers to the runtime `oci`, or what it lacks. `None`: another runtime was chosen.
    containers: Option<Result<ContainerSupport, String>>,
    /// Whether the AppArmor profile of containers is missing, and the agents cannot load it.
    lacks_profile: bool,
}

impl Isolation {
    /// The state before [`Self::check`].
    pub fn new(chosen: Option<Runtime>) -> Self {
        Self { chosen, containers: None, lacks_profile: false }
    }

    /// Checks the host. A plain `dev` goes on without containers, unless `required`. Blocks.
    pub fn check(
        &mut self,
        root: &Path,
        classes: &[(String, String)],
        required: bool,
    ) -> Result<(), CliError> {
        if !matches!(self.chosen, None | Some(Runtime::Oci)) {
            return Ok(());
        }
        self.lacks_profile = !nix::unistd::geteuid().is_root() && apparmor::lacks_container_profile();
        match self.containers.insert(check_containers(root, &classes.iter().cloned().collect())) {
            Err(reason) if required || self.chosen.is_some() => {
                Err(anyhow!("cannot run containers on this host: {reason}").into())
            }
            _ => Ok(()),
        }
    }

    /// The agents' runtime.
    pub fn runtime(&self) -> Runtime {
        if matches!(self.containers, Some(Ok(_))) { Runtime::Oci } else { self.chosen.unwrap_or_default() }
    }

    /// Whether the agents run host programs beside containers.
    pub fn is_mixed(&self) -> bool {
        self.chosen.is_none() && self.runtime() == Runtime::Oci
    }

    /// The banner's paragraph, with an empty line at its end.
    pub fn banner(&self, has_egress: bool) -> String {
        let mut lines = Vec::new();
        match &self.containers {
            Some(Ok(support)) => {
                let egress =
                    if has_egress { "" } else { "\n  They have no internet access without --network-nat." };
                lines.push(format!("Sandboxes with --image are isolated containers: they cannot reach your files, or without --network host each other or this cluster.{egress}"));
                lines.extend(support.limitations().iter().map(|limitation| format!("  {limitation}")));
                if self.lacks_profile {
                    lines.push(format!(
                        "  The host's AppArmor profiles also confine their programs, until you run `{}`.",
                        apparmor::install_command()
                    ));
                }
            }
            Some(Err(reason)) => lines.push(format!("Sandboxes with --image are unavailable: {reason}")),
            None => {}
        }
        if self.chosen.unwrap_or_default() == Runtime::Process {
            lines.push("Sandboxes without --image are NOT isolated: they are processes with your files and your network.".to_owned());
        }
        if lines.is_empty() { String::new() } else { lines.join("\n") + "\n\n" }
    }
}

/// Links each agent's image store to the cluster's, so that an image is pulled once. An existing store stays.
pub fn share_images(root: &Path, agents: &[String]) -> io::Result<()> {
    let create = |dir: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
    create(&root.join(DIRECTORY))?;
    for dir in agents.iter().map(|agent| root.join(agent)).filter(|dir| !dir.join(DIRECTORY).exists()) {
        create(&dir)?;
        symlink(Path::new("..").join(DIRECTORY), dir.join(DIRECTORY))?;
    }
    Ok(())
}
