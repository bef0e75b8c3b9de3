//! Passes a supervisor its configuration in environment variables.
//!
//! The sandbox's variables keep their names, so `/proc/1/environ` and `ctr task exec` show what users expect. Only those
//! that would affect the supervisor itself are renamed. The workload's arguments are variables too, so that `pkill -f`
//! does not match the supervisor.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io;

use sandkeeper_supervisor::Config;

/// The configuration in JSON, without the variables and the command.
const CONFIG: &str = "SANDKEEPER_GUEST_CONFIG";
/// Followed by the index of a word of the command.
const ARGUMENT: &str = "SANDKEEPER_GUEST_ARG_";
/// Followed by the name of a renamed variable.
const RENAMED: &str = "SANDKEEPER_GUEST_ENV_";
/// Prefixes of the variables that the loader, the C library, the allocator, Rust or this module read.
const INTERPRETED: [&str; 6] = ["LD_", "GLIBC_", "MALLOC_", "MIMALLOC_", "RUST_", "SANDKEEPER_GUEST_"];

/// Returns the whole environment of a supervisor.
pub fn encode(mut config: Config) -> BTreeMap<String, String> {
    let mut variables = BTreeMap::new();
    for (name, value) in std::mem::take(&mut config.envs) {
        // The allocator ignores case.
        let upper = name.to_ascii_uppercase();
        let is_interpreted = INTERPRETED.iter().any(|prefix| upper.starts_with(prefix));
        variables.insert(if is_interpreted { format!("{RENAMED}{name}") } else { name }, value);
    }
    if let Some(command) = &mut config.workload {
        variables
            .extend(command.drain(..).enumerate().map(|(index, word)| (format!("{ARGUMENT}{index}"), word)));
    }
    // This fails only for a path that is not UTF-8. The supervisor then reports an invalid configuration.
    variables.insert(CONFIG.to_owned(), serde_json::to_string(&config).unwrap_or_default());
    variables
}

/// Reverses [`encode`].
pub fn decode(variables: impl Iterator<Item = (OsString, OsString)>) -> io::Result<Config> {
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let mut variables: BTreeMap<_, _> = variables.map(|(name, value)| (text(name), text(value))).collect();
    let mut config: Config = serde_json::from_str(&variables.remove(CONFIG).unwrap_or_default())?;
    if let Some(command) = &mut config.workload {
        while let Some(word) = variables.remove(&format!("{ARGUMENT}{}", command.len())) {
            command.push(word);
        }
    }
    for (name, value) in variables {
        config.envs.insert(name.strip_prefix(RENAMED).unwrap_or(&name).to_owned(), value);
    }
    Ok(config)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sandbox_gets_every_variable_and_the_supervisor_none_that_affects_it() {
        let mut config = Config::default();
        config.workload = Some((0..12).map(|index| "=".repeat(index)).collect());
        let names = ["PATH", "LD_PRELOAD", "mimalloc_verbose", CONFIG, "SANDKEEPER_GUEST_ARG_12", RENAMED];
        config.envs = names.map(|name| (name.to_owned(), format!("secret of {name}"))).into();

        let encoded = encode(config.clone());
        assert_eq!(encoded["PATH"], "secret of PATH");
        assert!(!encoded.contains_key("LD_PRELOAD") && !encoded.contains_key("mimalloc_verbose"));
        assert!(!encoded[CONFIG].contains("secret"));
        let decoded = decode(encoded.into_iter().map(|(name, value)| (name.into(), value.into()))).unwrap();
        assert!(decoded == config, "{:?} {:?}", decoded.envs, decoded.workload);
        assert!(decode(std::iter::empty()).is_err());
    }
}
