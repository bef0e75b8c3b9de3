//! The flags of every command that builds: arguments, and the sandbox that the steps run in.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::durations::proto_duration;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_client::{Client, v1};
use uuid::Uuid;

use super::{options, secrets};
use crate::labels;
use crate::spec::egress::EgressArgs;
use crate::spec::lifecycle::{self, Network};
use crate::spec::resources;

/// The flags that have the prefix `build-` only in commands where the plain name means something else.
const PREFIXED: [&str; 12] = [
    "timeout",
    "cpu",
    "memory",
    "pool",
    "agent-label",
    "runtime-class",
    "network",
    "no-egress",
    "egress-allow",
    "egress-deny",
    "egress-header",
    "egress-intercept",
];

/// Renames `--build-cpu` to `--cpu`, and so on.
pub fn without_prefix(arg: clap::Arg) -> clap::Arg {
    let plain = arg.get_long().and_then(|long| long.strip_prefix("build-"));
    match PREFIXED.into_iter().find(|name| Some(*name) == plain) {
        Some(name @ "memory") => arg.long(name).short('m'),
        Some(name) => arg.long(name),
        None => arg,
    }
}

/// Docker calls the bridge network `default`.
fn network(text: &str) -> Result<Network, ParseError> {
    if text == "default" { Ok(Network::Bridge) } else { parse::choice(text) }
}

#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Build")]
pub struct BuildFlags {
    /// Value for an ARG instruction; KEY alone takes it from your environment, if it is set there; repeatable
    #[arg(long, value_name = "KEY[=VALUE]")]
    build_arg: Vec<String>,
    /// Run every step, even if the cache has its result
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", value_parser = parse::boolean)]
    no_cache: Option<bool>,
    /// Ask the registries whether the tags of the base images have moved, and pull the new images
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", value_parser = parse::boolean)]
    pull: Option<bool>,
    /// Do not send your Docker or podman logins for the registries of the base images
    #[arg(long)]
    no_registry_login: bool,
    /// Fail the build after this time, at most 4h [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = parse::duration)]
    build_timeout: Option<Duration>,
    /// CPU limit of the build, such as 500m or 2
    #[arg(long, value_name = "CPU", value_parser = parse::cpu)]
    build_cpu: Option<u64>,
    /// Memory limit of the build, such as 4GiB
    #[arg(long, value_name = "MEMORY", value_parser = options::size)]
    build_memory: Option<u64>,
    /// Agent pool to build in [default: default]
    #[arg(long, value_name = "POOL")]
    build_pool: Option<String>,
    /// Build only on an agent with these labels, separated by commas; repeatable
    #[arg(long, value_name = "KEY=VALUE")]
    build_agent_label: Vec<String>,
    /// Runtime class for the steps, such as gvisor [default: the agent's]
    #[arg(long, value_name = "NAME")]
    build_runtime_class: Option<String>,
    /// Network mode for the steps: none, host or bridge [default: bridge]
    #[arg(long, value_name = "NETWORK", value_parser = network)]
    build_network: Option<Network>,
    #[command(flatten)]
    egress: EgressArgs<true>,
}

impl BuildFlags {
    /// The values of `--build-arg`.
    pub fn args(&self) -> Result<Vec<(String, String)>, CliError> {
        let parsed = self.build_arg.iter().filter_map(|text| {
            if text.contains('=') {
                return Some(parse::pair(text));
            }
            std::env::var(text).ok().map(|value| Ok((text.clone(), value)))
        });
        parsed.collect::<Result<_, _>>().map_err(|why| CliError::Usage(format!("--build-arg: {why}")))
    }

    /// Gives a request that has its recipe a new ID, the other flags, and the logins for its base images.
    pub async fn fill(
        self,
        request: &mut v1::StartBuildRequest,
        client: &Client,
        namespace: &str,
    ) -> Result<(), CliError> {
        request.r#ref =
            Some(v1::BuildRef { namespace: namespace.to_owned(), build_id: Uuid::new_v4().to_string() });
        request.timeout =
            self.build_timeout.map(|time| proto_duration("the build's timeout", time)).transpose()?;
        let sandbox = request.sandbox.insert(v1::CreateSandboxRequest {
            resources: resources(self.build_cpu, self.build_memory)?,
            pool_ref: self.build_pool.unwrap_or_default(),
            agent_selector: labels::to_require("--agent-label", &self.build_agent_label)?,
            runtime_class: self.build_runtime_class.unwrap_or_default(),
            network: lifecycle::network_mode(self.build_network).into(),
            ..Default::default()
        });
        self.egress.fill(sandbox);
        let recipe = request.recipe.get_or_insert_default();
        // From line 1 on, no step comes from the cache. 0 leaves the cache on.
        recipe.no_cache_from_line = (self.no_cache == Some(true)).into();
        if self.pull == Some(true) {
            recipe.options.get_or_insert_default().pull = true;
        }
        if !self.no_registry_login {
            let logins = secrets::logins(recipe, client, namespace).await?;
            if !logins.is_empty() {
                request.secrets.get_or_insert_default().registries = logins;
            }
        }
        Ok(())
    }
}
