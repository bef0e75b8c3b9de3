//! Combines a sandbox's spec with the defaults of its image. This module does no I/O.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use oci_spec::image::ImageConfiguration;
use sandkeeper_guest::PAUSE;

use crate::shim::{GENERATION_VARIABLE, ID_VARIABLE};
use crate::spec::SandboxSpec;

/// The search path, unless the image or the caller sets one.
const PATH: &str = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The program and its arguments. The caller's command replaces the entrypoint, as in Kubernetes.
pub(in crate::runtime) fn command_line(sandbox: &SandboxSpec, image: &ImageConfiguration) -> Result<Vec<String>, String> {
    let config = image.config().as_ref();
    let entrypoint = config.and_then(|config| config.entrypoint().clone()).unwrap_or_default();
    let cmd = config.and_then(|config| config.cmd().clone()).unwrap_or_default();
    let words: Vec<String> = match (sandbox.command.is_empty(), sandbox.args.is_empty()) {
        (true, true) => [entrypoint, cmd].concat(),
        (true, false) => [entrypoint, sandbox.args.clone()].concat(),
        (false, _) => [sandbox.command.clone(), sandbox.args.clone()].concat(),
    };
    if words.is_empty() {
        return Err("the image has no entrypoint or command; give a command after `--`".to_owned());
    }
    Ok(words)
}

/// The absolute working directory.
pub(in crate::runtime) fn working_dir(sandbox: &SandboxSpec, image: &ImageConfiguration) -> PathBuf {
    let of_image = image.config().as_ref().and_then(|config| config.working_dir().as_deref());
    let choices = [Some(sandbox.working_dir.as_str()), of_image, sandbox.home()];
    Path::new("/").join(choices.into_iter().flatten().find(|dir| !dir.is_empty()).unwrap_or("/"))
}

/// The image's `USER`. Empty for root.
pub(in crate::runtime) fn user_name(image: &ImageConfiguration) -> String {
    image.config().as_ref().and_then(|config| config.user().clone()).unwrap_or_default()
}

/// The number of the signal that asks the workload to stop.
pub(in crate::runtime) fn stop_signal(sandbox: &SandboxSpec, image: &ImageConfiguration) -> i32 {
    let named = image.config().as_ref().and_then(|config| config.stop_signal().as_deref());
    super::stop_signal::stop_signal(named.filter(|_| sandbox.command != [PAUSE]))
}

/// The variables as `NAME=VALUE`: defaults, then the image's, the caller's, and the sandbox's identity. `user_home` is
/// the default of `HOME`.
pub(in crate::runtime) fn environment(
    sandbox: &SandboxSpec,
    image: &ImageConfiguration,
    user_home: Option<&str>,
) -> Vec<String> {
    let home = |home: &str| format!("HOME={home}");
    let defaults = [Some(PATH.to_owned()), user_home.map(home), Some(format!("HOSTNAME={}", sandbox.name))];
    let generation = sandbox.generation.to_string();
    let identity = [
        (ID_VARIABLE, &sandbox.sandbox_id),
        (GENERATION_VARIABLE, &generation),
        ("SANDKEEPER_SANDBOX_NAMESPACE", &sandbox.namespace),
        ("SANDKEEPER_SANDBOX_NAME", &sandbox.name),
    ];
    let mut all: Vec<_> = defaults.into_iter().flatten().collect();
    all.extend(image.config().as_ref().and_then(|config| config.env().clone()).unwrap_or_default());
    all.extend(sandbox.home().map(home));
    all.extend(sandbox.variables().map(|(name, value)| format!("{name}={value}")));
    all.extend(identity.map(|(name, value)| format!("{name}={value}")));
    // The last value of each name wins.
    let mut names = HashSet::new();
    all.reverse();
    all.retain(|variable| names.insert(variable.split('=').next().unwrap_or_default().to_owned()));
    all.reverse();
    all
}
