//! Applies the options of a build to the OCI spec of a command. Everything here blocks.

use std::path::Path;
use std::{fs, io};

use nix::sys::resource::{Resource, getrlimit};
use sandkeeper_agent_base::files;
use sandkeeper_proto::v1;
use serde_json::{Value, json};

/// `dir` is the step's directory.
pub(super) fn apply(
    options: &v1::BuildOptions,
    config: &mut Value,
    own_mounts: usize,
    dir: &Path,
) -> io::Result<()> {
    // The Dockerfile's own mounts come last. Their files are untrusted, and stay as they are.
    for mount in config["mounts"].as_array_mut().into_iter().flatten().rev().skip(own_mounts) {
        if mount["destination"] == "/etc/hosts"
            && !options.extra_hosts.is_empty()
            && let Some(source) = mount["source"].as_str()
        {
            let mut hosts = fs::read_to_string(source)?;
            let path = dir.join("hosts");
            for (name, address) in options.extra_hosts.iter().filter_map(|entry| entry.split_once('=')) {
                hosts.extend([address, "\t", name, "\n"]);
            }
            files::write_for_all(&path, &hosts).map_err(|fault| fault.source)?;
            mount["source"] = path.to_string_lossy().into();
        } else if mount["destination"] == "/dev/shm"
            && options.shm_bytes > 0
            && let Some(flags) = mount["options"].as_array_mut()
        {
            flags.retain(|flag| !flag.as_str().is_some_and(|flag| flag.starts_with("size=")));
            flags.push(format!("size={}", options.shm_bytes).into());
        }
    }
    let mut limits = config["process"]["rlimits"].as_array().cloned().unwrap_or_default();
    for (name, v1::Ulimit { soft, hard }) in &options.ulimits {
        let kind = format!("RLIMIT_{}", name.to_uppercase());
        let usual = limits.extract_if(.., |limit| limit["type"] == kind).next();
        // A build must not get more than other sandboxes.
        let most = usual.and_then(|limit| limit["hard"].as_u64()).map_or_else(|| inherited(name), Ok)?;
        if *hard > most {
            return Err(io::Error::other(format!("--ulimit {name} may be at most {most} on this agent")));
        }
        limits.push(json!({"type": kind, "soft": soft, "hard": hard}));
    }
    config["process"]["rlimits"] = limits.into();
    Ok(())
}

/// The hard limit that containers inherit from the agent.
fn inherited(name: &str) -> io::Result<u64> {
    let resource = match name {
        "cpu" => Resource::RLIMIT_CPU,
        "data" => Resource::RLIMIT_DATA,
        "fsize" => Resource::RLIMIT_FSIZE,
        "memlock" => Resource::RLIMIT_MEMLOCK,
        "nproc" => Resource::RLIMIT_NPROC,
        "stack" => Resource::RLIMIT_STACK,
        _ => return Err(io::Error::other(format!("this agent does not support --ulimit {name}"))),
    };
    Ok(getrlimit(resource)?.1)
}
