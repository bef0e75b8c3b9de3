//! The tools for egress rules. A model can narrow the rules of a template, and use only the secrets that it was offered.

use rmcp::handler::server::wrapper::{Json, Parameters};
use rmcp::{schemars, tool, tool_router};
use sandkeeper_client::v1;
use sandkeeper_egress_rules::{HeaderRule, Rule, RuleSet};
use serde::{Deserialize, Serialize};

use crate::error::ToolError;
use crate::scope::{Scope, is_ours};

/// The most log entries in a result.
const MAX_ENTRIES: usize = 100;

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct SetEgress {
    /// The name of a sandbox that create_sandbox has created.
    sandbox: String,
    /// The only destinations to allow, such as `pypi.org`, `*.github.com`, `example.com:22` or `192.0.2.0/24`. An empty
    /// list allows nothing. Default: all that the template allows.
    egress_allow: Option<Vec<String>>,
    /// Destinations to refuse even if they are allowed.
    #[serde(default)]
    egress_deny: Vec<String>,
    /// Headers to set in HTTPS requests, each as `HOST=Name: value`. One with a secret must come from list_secrets.
    #[serde(default)]
    egress_headers: Vec<String>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct ReadLog {
    /// The name of the sandbox.
    sandbox: String,
}

/// The egress rules of a sandbox. The policy of the namespace may forbid more.
#[derive(Serialize, schemars::JsonSchema)]
#[schemars(inline)]
pub(crate) struct Egress {
    /// Null: everything that is not denied.
    allow: Option<Vec<String>>,
    deny: Vec<String>,
    /// Each as `HOST=Name`, without its value.
    headers: Vec<String>,
}

impl Egress {
    /// None if the sandbox has no rules.
    pub(crate) fn from_sandbox(sandbox: &v1::Sandbox) -> Option<Self> {
        let options = sandbox.options.as_deref().cloned().unwrap_or_default();
        let rules = options.egress_headers.iter().filter_map(|text| text.parse::<HeaderRule>().ok());
        let headers: Vec<_> = rules.map(|rule| format!("{}={}", rule.host, rule.name)).collect();
        let allow = sandbox.egress.clone().map(|egress| egress.allow);
        let deny = options.egress_deny;
        (allow.is_some() || !deny.is_empty() || !headers.is_empty()).then_some(Self { allow, deny, headers })
    }
}

#[derive(Serialize, schemars::JsonSchema)]
struct Changed {
    /// Null: the sandbox has no rules.
    egress: Option<Egress>,
}

#[derive(Serialize, schemars::JsonSchema)]
struct Log {
    /// With the most recent last.
    entries: Vec<Entry>,
    /// The number of older entries that are not shown.
    omitted: u64,
    /// False: no rule has a name or a header, so connections are not logged.
    recording: bool,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(inline)]
struct Entry {
    /// `allowed`, `refused`, or `failed` if the server could not be reached.
    outcome: String,
    /// `dns`, `tcp`, `tls`, `http` or `https`.
    protocol: String,
    host: String,
    /// 0 for DNS.
    port: u32,
    reason: String,
    count: u64,
}

impl From<v1::EgressLogEntry> for Entry {
    fn from(entry: v1::EgressLogEntry) -> Self {
        let last_word = |name: &str| name.rsplit('_').next().unwrap_or_default().to_ascii_lowercase();
        let outcome = last_word(entry.outcome().as_str_name());
        let protocol = last_word(entry.protocol().as_str_name());
        Self {
            outcome,
            protocol,
            host: entry.host,
            port: entry.port,
            reason: entry.reason,
            count: entry.count,
        }
    }
}

#[derive(Serialize, schemars::JsonSchema)]
struct Secrets {
    secrets: Vec<Secret>,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(inline)]
struct Secret {
    name: String,
    /// The entries of `egress_headers` that you may use this secret in, exactly as they are written.
    egress_headers: Vec<String>,
}

#[tool_router(router = egress_tools, vis = "pub(crate)")]
impl Scope {
    #[tool(
        title = "Set egress rules",
        description = "Replace the rules for a sandbox's outgoing connections, without a restart. Omitted lists are \
            cleared, and connections that are now forbidden are closed. The rules of the sandbox's template always \
            apply too.",
        annotations(
            read_only_hint = false,
            destructive_hint = true,
            idempotent_hint = true,
            open_world_hint = false
        )
    )]
    async fn set_egress(&self, Parameters(set): Parameters<SetEgress>) -> Result<Json<Changed>, ToolError> {
        let requested = self.parse_egress(set.egress_allow, set.egress_deny, set.egress_headers)?;
        let found = self.client.get(self.by_name(&set.sandbox)?, v1::ReadOptions::default()).await?;
        let sandbox = found.sandbox.unwrap_or_default();
        if !is_ours(&sandbox) {
            return Err(ToolError::invalid(
                "sandbox",
                "was not created by create_sandbox, so only the user can change its rules",
            ));
        }
        let trusts_proxy = sandbox.options.as_ref().is_some_and(|options| options.egress_intercept);
        if !trusts_proxy && !requested.headers.is_empty() {
            let problem = "needs a sandbox that had headers at its start. Pass them to create_sandbox";
            return Err(ToolError::invalid("egress_headers", problem));
        }
        let mut limit = match self.load_egress_limit(&sandbox.template).await? {
            Some(limit) => limit,
            // Without the template, the rules can only become narrower.
            None => RuleSet {
                headers: Vec::new(),
                ..RuleSet::parse(sandbox.egress.as_ref(), sandbox.options.as_deref()).map_err(ToolError)?
            },
        };
        // The template may have got its headers after the sandbox was created.
        limit.headers.retain(|_| trusts_proxy);
        let request = narrowed(requested, &limit)?.update(self.by_name(&set.sandbox)?);
        let updated = self.client.update(request).await?;
        Ok(Json(Changed { egress: updated.sandbox.as_ref().and_then(Egress::from_sandbox) }))
    }

    #[tool(
        title = "Read the egress log",
        description = "Show which outgoing connections and DNS queries of a sandbox were allowed or refused, and why. \
            Call it when a download or a request fails.",
        annotations(read_only_hint = true, open_world_hint = false)
    )]
    async fn read_egress_log(&self, Parameters(read): Parameters<ReadLog>) -> Result<Json<Log>, ToolError> {
        let log = self.client.egress_log(self.by_name(&read.sandbox)?).await?.log.unwrap_or_default();
        let skipped = log.entries.len().saturating_sub(MAX_ENTRIES);
        let entries = log.entries.into_iter().skip(skipped).map(Into::into).collect();
        Ok(Json(Log { entries, omitted: log.dropped + skipped as u64, recording: log.recording }))
    }

    #[tool(
        title = "List secrets",
        description = "List the names of the secrets, and the header rules that you may use them in. A secret is added \
            to requests outside the sandbox. You cannot read or set its value.",
        annotations(read_only_hint = true, open_world_hint = false)
    )]
    async fn list_secrets(&self) -> Result<Json<Secrets>, ToolError> {
        let request = v1::ListSecretsRequest { namespace: self.config.namespace.clone(), read: None };
        let secrets = self.client.list_secrets(request).await?.secrets.into_iter().map(|secret| {
            let offered = self.config.allowed_headers.iter();
            let using = offered.filter(|rule| rule.secrets().any(|name| name == secret.name));
            Secret { egress_headers: using.map(ToString::to_string).collect(), name: secret.name }
        });
        Ok(Json(Secrets { secrets: secrets.collect() }))
    }
}

impl Scope {
    /// Parses the rules that the model asks for.
    pub(crate) fn parse_egress(
        &self,
        allow: Option<Vec<String>>,
        egress_deny: Vec<String>,
        egress_headers: Vec<String>,
    ) -> Result<RuleSet, ToolError> {
        let options = v1::SandboxOptions { egress_deny, egress_headers, ..Default::default() };
        let requested = RuleSet::parse(allow.map(|allow| v1::Egress { allow }).as_ref(), Some(&options))
            .map_err(ToolError)?;
        // The whole rule must match, because servers echo some headers in their responses.
        let is_allowed =
            |rule: &HeaderRule| rule.secrets().next().is_none() || self.config.allowed_headers.contains(rule);
        if !requested.headers.iter().all(is_allowed) {
            let problem = "may use a secret only in a rule from list_secrets. Do not retry with other rules. The user can \
                           offer one with `sandkeeper mcp --allow-header`";
            return Err(ToolError::invalid("egress_headers", problem));
        }
        Ok(requested)
    }

    /// The rules that a sandbox of this template must stay within. A sandbox from an image has the limits of the default
    /// template, but not its headers. None: the template does not exist, or is another namespace's and not shared.
    ///
    /// Reading the default template also updates [`Scope::image_limit`].
    pub(crate) async fn load_egress_limit(&self, template: &str) -> Result<Option<RuleSet>, ToolError> {
        let name = if template.is_empty() { self.config.template.as_deref() } else { Some(template) };
        let Some(name) = name else { return Ok(Some(RuleSet::default())) };
        let Some(found) = self.client.find_template(&self.config.namespace, name).await? else {
            return Ok(None);
        };
        let spec = found.spec.unwrap_or_default();
        let mut limit = RuleSet::parse(spec.egress.as_ref(), spec.options.as_deref()).map_err(ToolError)?;
        if self.config.template.as_deref() == Some(name) {
            *self.image_limit.lock().await = Some(RuleSet { headers: Vec::new(), ..limit.clone() });
        }
        limit.headers.retain(|_| !template.is_empty());
        Ok(Some(limit))
    }
}

/// Combines the model's rules with their limit. A destination that is wholly outside of it is an error.
pub(crate) fn narrowed(requested: RuleSet, limit: &RuleSet) -> Result<RuleSet, ToolError> {
    let is_outside = |rule: &&Rule| {
        limit.allow.as_ref().is_some_and(|allowed| allowed.iter().all(|limit| rule.overlap(limit).is_none()))
    };
    if let Some(rule) = requested.allow.iter().flatten().find(is_outside) {
        let problem =
            format_args!("has {rule}, which the template does not allow. Only the user can change that");
        return Err(ToolError::invalid("egress_allow", problem));
    }
    requested.within(limit).map_err(ToolError)
}
