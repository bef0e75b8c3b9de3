//! Checks an agent's configuration before anything is written to its data directory.

use sandkeeper_agent_core::error::AgentError;
use sandkeeper_agent_devices::check_kind;
use sandkeeper_agent_network::unusable_subnet;
use sandkeeper_agent_settings::{AgentConfig, RuntimeConfig, StoreAccess, is_shim};
use sandkeeper_store::StoreUrl;

/// The control plane's limit on agent and pool names, in bytes.
const MAX_NAME: usize = 63;

/// Whether control nodes accept `text` as a name. An invalid agent id must not reach the ledger, which keeps it for good.
fn is_name(text: &str, dots: bool) -> bool {
    let alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    text.len() <= MAX_NAME
        && text.starts_with(alphanumeric)
        && text.ends_with(alphanumeric)
        && text.chars().all(|c| alphanumeric(c) || c == '-' || (dots && c == '.'))
}

/// Rejects settings that cannot work.
pub fn check(config: &AgentConfig) -> Result<(), AgentError> {
    let bad = |what: String| Err(AgentError::Config(what));
    if !is_name(&config.agent_id, true) {
        return bad(format!(
            "agent id {:?} must consist of a-z, 0-9, '-' and '.', and must start and end with a \
             letter or digit",
            config.agent_id
        ));
    }
    if !is_name(&config.pool, false) {
        return bad(format!(
            "pool {:?} must consist of a-z, 0-9 and '-', and must start and end with a letter or digit",
            config.pool
        ));
    }
    if config.servers.is_empty() {
        return bad("no control node is configured; set --servers".to_owned());
    }
    if config.tls.join_token.is_some() && config.tls.dir.is_none() {
        return bad("a join token needs a TLS directory for the certificate; set --tls-dir".to_owned());
    }
    if let Some(why) = unusable_subnet(config.network.subnet) {
        return bad(why);
    }
    if config.port_range.is_empty() || *config.port_range.start() == 0 {
        let (first, last) = config.port_range.clone().into_inner();
        return bad(format!(
            "port range {first}-{last} is invalid: the first port must be at least 1 and must not exceed \
         the last"
        ));
    }
    if config.heartbeat_interval.is_zero() {
        return bad("the heartbeat interval must not be zero".to_owned());
    }
    if config.volumes.store_access == StoreAccess::Relay && config.volumes.store_url.is_some() {
        return bad("--volume-store needs --store-access direct; remove it to use the relay".to_owned());
    }
    if let Some(Err(error)) = config.volumes.store_url.as_deref().map(str::parse::<StoreUrl>) {
        return bad(format!("--volume-store: {error}"));
    }
    if let RuntimeConfig::Containerd(containerd) = &config.runtime
        && containerd.userns
        && let Some((class, runtime)) = containerd.classes.iter().find(|(_, runtime)| {
            runtime.contains("runsc") || (is_shim(runtime) && !runtime.contains(".runc."))
        })
    {
        return bad(format!(
            "--userns does not work with runtime class {class} ({runtime}); give that class an agent \
             without --userns"
        ));
    }
    if let RuntimeConfig::Simulated(simulated) = &config.runtime {
        if simulated.count == 0 {
            return bad("the number of simulated agents must be at least 1".to_owned());
        }
        if simulated.count > 1 && config.tls.join_token.is_some() {
            return bad(format!(
                "a join token gives a certificate to only one agent; for --count, issue a certificate for the agent \
                 `{}-*` with `sandkeeper tls issue`",
                config.agent_id
            ));
        }
        if !(0.0..=1.0).contains(&simulated.failure_rate) {
            return bad(format!("failure rate {} must be between 0 and 1", simulated.failure_rate));
        }
    }
    check_devices(config)
}

fn check_devices(config: &AgentConfig) -> Result<(), AgentError> {
    for kind in &config.device_kinds {
        check_kind(kind).map_err(|error| AgentError::Config(error.to_string()))?;
    }
    if config.device_kinds.is_empty() || matches!(config.runtime, RuntimeConfig::Oci(_)) {
        return Ok(());
    }
    Err(AgentError::Config(format!(
        "the runtime {} cannot give devices to sandboxes; use --runtime oci, or remove --device-kind",
        config.runtime.name()
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_control_nodes_refuse_is_refused_at_once() {
        let refused = |agent_id: &str, pool: &str| {
            let config = AgentConfig::new(agent_id.into(), "d".into(), vec!["a:1".into()]);
            check(&AgentConfig { pool: pool.into(), ..config }).err().map(|error| error.to_string())
        };
        assert_eq!(refused("worker-1.example", "gpu-2"), None);
        for (agent_id, pool) in [("Worker_1", "gpu"), ("-a", "gpu"), ("", "gpu"), ("a", "GPU"), ("a", "g.pu")]
        {
            let wrong = if pool == "gpu" { agent_id } else { pool };
            assert!(refused(agent_id, pool).unwrap().contains(&format!("{wrong:?} must consist of")));
        }
        assert!(refused(&"a".repeat(64), "gpu").is_some());
    }

    #[test]
    fn device_kinds_must_be_valid_and_need_containers() {
        let refused = |kind: &str, runtime: RuntimeConfig| {
            let config = AgentConfig::new("a".into(), "d".into(), vec!["a:1".into()]);
            let config = AgentConfig { device_kinds: vec![kind.into()], runtime, ..config };
            check(&config).err().map(|error| error.to_string())
        };
        let oci = || RuntimeConfig::Oci(crate::OciConfig::default());
        assert_eq!(refused("nvidia.com/gpu", oci()), None);
        assert!(refused("gpu", oci()).unwrap().contains("invalid device kind \"gpu\""));
        let qemu = RuntimeConfig::Qemu(crate::QemuConfig::default());
        assert!(refused("nvidia.com/gpu", qemu).unwrap().contains("the runtime qemu cannot give devices"));
    }
}
