//! Makes a step of a build trust the egress proxy. None of this enters the step's layer. Everything here blocks.

use std::path::{Path, PathBuf};
use std::{fs, io};

use sandkeeper_agent_base::overlay::Overlay;
use sandkeeper_agent_base::spec::{SandboxSpec, trust_files_in};
use sandkeeper_supervisor::trust::{BUNDLE, FILES, SUDO_RULE};
use serde_json::Value;

use crate::runtime::container::init_layer::{Layers, write_bundle};
use crate::runtime::container::layers::locate;

/// Adds a lower layer with the rule for sudo, if the image has sudo. `dir` is the step's, and `root` the host id of its root.
pub(super) fn with_sudo_rule(
    dir: &Path,
    sandbox: &SandboxSpec,
    root: u32,
    mut overlay: Overlay,
) -> io::Result<Overlay> {
    if sandbox.authority.is_some() && !locate(&overlay.lower, Path::new(SUDO_RULE.0)).is_empty() {
        let layers = Layers { upper: dir.join("sudo"), lower: overlay.lower.clone(), root };
        fs::create_dir(&layers.upper)?;
        layers.add_sudo_rule().map_err(|fault| fault.source)?;
        overlay.lower.insert(0, layers.upper);
    }
    Ok(overlay)
}

/// Replaces the sandbox's files of authorities, if it has any, with ones for the step's `layers` and `env`.
pub(super) fn add(
    dir: &Path,
    sandbox: &SandboxSpec,
    config: &mut Value,
    env: &mut Vec<String>,
    layers: &[PathBuf],
) -> io::Result<()> {
    if sandbox.authority.is_none() {
        return Ok(());
    }
    write_bundle(dir, sandbox, env, layers).map_err(|fault| fault.source)?;
    for (source, target) in trust_files_in(dir).iter().zip(FILES) {
        let mut mounts = config["mounts"].as_array_mut().into_iter().flatten();
        if let Some(mount) = mounts.find(|mount| mount["destination"] == target) {
            mount["source"] = source.to_string_lossy().into();
        }
    }
    for (name, value) in sandbox.trust_environment(BUNDLE, env) {
        env.retain(|entry| entry.split('=').next() != Some(name.as_str()));
        env.push(format!("{name}={value}"));
    }
    Ok(())
}
