//! Combines a sandbox's spec with the defaults of its image. This module does no I/O.

use std::collections::{BTreeSet, HashSet};
use std::path::{Component, Path, PathBuf};

use oci_spec::image::ImageConfiguration;
use sandkeeper_agent_base::errors::SpecRefusal;
use sandkeeper_agent_base::spec::{SandboxSpec, is_reserved};
use sandkeeper_agent_shim::{GENERATION_VARIABLE, ID_VARIABLE};
use sandkeeper_supervisor::PAUSE;
use sandkeeper_supervisor::profile::{self, DEFAULT_PATH};
use sandkeeper_supervisor::trust::BUNDLE;

/// The most `VOLUME` paths of an image that take effect.
const MAX_IMAGE_VOLUMES: usize = 64;
/// Programs that refuse to run, or complain, unless they are process 1: s6-overlay's `/init`, systemd and others.
const INIT_PROGRAMS: [&str; 5] = ["init", "systemd", "s6-svscan", "tini", "tini-static"];
/// The usual places of a program named `init`.
const INIT_PATHS: [&str; 3] = ["/init", "/sbin/init", "/usr/sbin/init"];

/// The program and its arguments. The caller's command replaces the entrypoint, as in Kubernetes.
pub(in crate::runtime) fn command_line(
    sandbox: &SandboxSpec,
    image: &ImageConfiguration,
) -> Result<Vec<String>, SpecRefusal> {
    let config = image.config().as_ref();
    let entrypoint = config.and_then(|config| config.entrypoint().clone()).unwrap_or_default();
    let cmd = config.and_then(|config| config.cmd().clone()).unwrap_or_default();
    let words: Vec<String> = match (sandbox.command.is_empty(), sandbox.args.is_empty()) {
        (true, true) => [entrypoint, cmd].concat(),
        (true, false) => [entrypoint, sandbox.args.clone()].concat(),
        (false, _) => [sandbox.command.clone(), sandbox.args.clone()].concat(),
    };
    if words.is_empty() {
        return Err("the image has no entrypoint or command; give a command after `--`".into());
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

/// The image's `ENV`, as `NAME=VALUE`.
pub(in crate::runtime) fn image_variables(image: &ImageConfiguration) -> Vec<String> {
    image.config().as_ref().and_then(|config| config.env().clone()).unwrap_or_default()
}

/// The variables as `NAME=VALUE`: defaults, then the image's, the caller's, and the sandbox's identity. `user_home` is
/// the default of `HOME`.
pub(in crate::runtime) fn environment(
    sandbox: &SandboxSpec,
    image: &ImageConfiguration,
    user_home: Option<&str>,
) -> Vec<String> {
    let home = |home: &str| format!("HOME={home}");
    let defaults = [
        Some(format!("PATH={DEFAULT_PATH}")),
        user_home.map(home),
        Some(format!("HOSTNAME={}", sandbox.name)),
    ];
    let generation = sandbox.generation.to_string();
    let identity = [
        (ID_VARIABLE, &sandbox.sandbox_id),
        (GENERATION_VARIABLE, &generation),
        ("SANDKEEPER_SANDBOX_NAMESPACE", &sandbox.namespace),
        ("SANDKEEPER_SANDBOX_NAME", &sandbox.name),
    ];
    let mut all: Vec<_> = defaults.into_iter().flatten().collect();
    all.extend(image_variables(image).into_iter().map(|variable| match variable.strip_prefix("PATH=") {
        Some(path) if sandbox.home().is_some() => format!("PATH={}", profile::with_home(path)),
        _ => variable,
    }));
    let trust = sandbox.trust_environment(BUNDLE, &all);
    all.extend(sandbox.home().map(home));
    all.extend(sandbox.variables().map(|(name, value)| format!("{name}={value}")));
    all.extend(trust.iter().map(|(name, value)| format!("{name}={value}")));
    all.extend(identity.map(|(name, value)| format!("{name}={value}")));
    // The last value of each name wins.
    let mut names = HashSet::new();
    all.reverse();
    all.retain(|variable| names.insert(variable.split('=').next().unwrap_or_default().to_owned()));
    all.reverse();
    all
}

/// Whether the workload is an init program, or a wrapper that is likely to become one.
pub(in crate::runtime) fn has_own_init(command: &[String], environment: &[String]) -> bool {
    let is_init = |path: &str| INIT_PROGRAMS.contains(&path.rsplit('/').next().unwrap_or_default());
    // In a later argument or a script, `init` is an everyday word, as in `git init`.
    let is_init_path = |word: &str| {
        word.starts_with('/') && is_init(word) && (!word.ends_with("/init") || INIT_PATHS.contains(&word))
    };
    let mut words = command.iter().flat_map(|text| text.split([' ', '\t', '\n', ';', '&', '|', '"', '\'']));
    command.first().is_some_and(|program| is_init(program))
        || words.any(is_init_path)
        || environment.iter().any(|entry| entry.starts_with("S6_"))
}

/// The image's `VOLUME` paths that no volume of the sandbox covers, parents first.
pub(in crate::runtime) fn image_volumes(sandbox: &SandboxSpec, image: &ImageConfiguration) -> Vec<PathBuf> {
    let declared = image.config().iter().flat_map(|config| config.volumes().iter().flatten());
    let paths: BTreeSet<PathBuf> =
        declared.map(|path| Path::new("/").join(path).components().collect()).collect();
    // A disk has no path.
    let is_covered = |path: &Path| {
        sandbox.volumes.iter().any(|volume| volume.path.len() > 1 && path.starts_with(&volume.path))
    };
    let is_usable =
        |path: &Path| !is_reserved(path) && path.components().all(|part| part != Component::ParentDir);
    paths.into_iter().filter(|path| is_usable(path) && !is_covered(path)).take(MAX_IMAGE_VOLUMES).collect()
}

/// The content of `/etc/hosts`.
pub(in crate::runtime) fn hosts(hostname: &str) -> String {
    format!(
        "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\nff02::1\tip6-allnodes\n\
         ff02::2\tip6-allrouters\n127.0.1.1\t{hostname}\n"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn volume_paths_of_an_image_stay_inside_the_root_and_off_the_kernels_file_systems() {
        let volumes = json!({ "/data/": {}, "data": {}, "/a/b": {}, "/a": {}, "/": {}, "/proc/1": {}, "/a/../../x": {} });
        let image = json!({
            "architecture": "amd64", "os": "linux", "config": { "Volumes": volumes },
            "rootfs": { "type": "layers", "diff_ids": [] }
        });
        let paths = image_volumes(&SandboxSpec::default(), &serde_json::from_value(image).unwrap());
        assert_eq!(paths, ["/a", "/a/b", "/data"].map(PathBuf::from));
    }
}
