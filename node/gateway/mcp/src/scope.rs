//! What all tools share: the client, the namespace and the lifetime of sandboxes.

use std::time::Duration;

use sandkeeper_client::{Client, v1};
use sandkeeper_egress_rules::{HeaderRule, RuleSet};
use sandkeeper_system::unix_time;
use sandkeeper_vocabulary::labels::CREATED_BY;
use tokio::sync::Mutex;

use crate::error::ToolError;

/// How long a sandbox outlives its last use, unless [`Config::ttl`] is changed.
pub const DEFAULT_TTL: Duration = Duration::from_hours(1);
/// The value of [`CREATED_BY`] on the sandboxes that this server creates.
pub(crate) const CREATOR: &str = "mcp";
/// How long a sandbox may take to start, which can include an image pull.
pub(crate) const START_DEADLINE: Duration = Duration::from_mins(5);

/// The settings of the server.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The only namespace that the tools use.
    pub namespace: String,
    /// The template for a create that names neither a template nor an image.
    pub template: Option<String>,
    /// How long a sandbox that the server has created outlives its last use.
    pub ttl: Duration,
    /// Whether sandboxes may lack isolation from their agent's machine. The model is told so.
    pub reaches_host: bool,
    /// The only header rules with secrets that the model may give to a sandbox.
    pub allowed_headers: Vec<HeaderRule>,
}

impl Config {
    /// The default settings for a namespace.
    pub fn new(namespace: String) -> Self {
        Self { namespace, template: None, ttl: DEFAULT_TTL, reaches_host: false, allowed_headers: Vec::new() }
    }
}

/// The sandboxes of one namespace.
pub(crate) struct Scope {
    pub client: Client,
    pub config: Config,
    /// The allow and deny lists of the default template when it was last read.
    pub image_limit: Mutex<Option<RuleSet>>,
}

impl Scope {
    pub(crate) fn by_name(&self, name: &str) -> Result<v1::SandboxRef, ToolError> {
        if name.is_empty() {
            return Err(ToolError::invalid("sandbox", "must be the name that create_sandbox returned"));
        }
        let namespace = self.config.namespace.clone();
        Ok(v1::SandboxRef { namespace, name: name.to_owned(), ..Default::default() })
    }

    /// Prepares a sandbox for a call that takes up to `busy_for`: postpones its expiry, and wakes it if it was idle.
    pub(crate) async fn enter(&self, name: &str, busy_for: Duration) -> Result<v1::SandboxRef, ToolError> {
        let target = self.by_name(name)?;
        let found = self.client.get(target.clone(), v1::ReadOptions::default()).await?;
        let sandbox = found.sandbox.unwrap_or_default();
        if needs_extension(&sandbox, unix_time::now_nanos(), self.config.ttl, busy_for) {
            let update = v1::UpdateSandboxRequest {
                r#ref: Some(target.clone()),
                update_mask: Some(prost_types::FieldMask { paths: vec!["ttl".to_owned()] }),
                ttl: self.config.ttl.saturating_add(busy_for).try_into().ok(),
                ttl_mode: v1::TtlMode::Extend.into(),
                ..Default::default()
            };
            self.client.update(update).await?;
        }
        if sandbox.idle_timed_out {
            self.wake(&target, sandbox.phase()).await?;
        } else if matches!(sandbox.phase(), v1::Phase::Pending | v1::Phase::Allocated) {
            // Another call may just have woken it.
            self.until_started(&target, sandbox.phase()).await?;
        }
        Ok(target)
    }

    async fn wake(&self, target: &v1::SandboxRef, phase: v1::Phase) -> Result<(), ToolError> {
        let r#ref = Some(target.clone());
        let woken = if phase == v1::Phase::Suspended {
            self.client.resume(v1::ResumeSandboxRequest { r#ref, ..Default::default() }).await?.sandbox
        } else {
            self.client.start(v1::StartSandboxRequest { r#ref, ..Default::default() }).await?.sandbox
        };
        // A saved virtual machine is resumed as a new generation, so it starts too.
        self.until_started(target, woken.unwrap_or_default().phase()).await
    }

    async fn until_started(&self, target: &v1::SandboxRef, phase: v1::Phase) -> Result<(), ToolError> {
        if phase != v1::Phase::Running {
            let settled = [v1::Phase::Running, v1::Phase::Failed, v1::Phase::Gone];
            self.client.with_deadline(START_DEADLINE).wait(target.clone(), settled).await?;
        }
        Ok(())
    }
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

/// Whether this server, or an earlier one, has created the sandbox.
pub(crate) fn is_ours(sandbox: &v1::Sandbox) -> bool {
    sandbox.labels.get(CREATED_BY).is_some_and(|creator| creator == CREATOR)
}

/// Whether to postpone the expiry of a sandbox. To save writes, that is skipped while it would move by less than a tenth of
/// the TTL. An expiry that seems later than that is no reason to skip, because this machine's clock may be behind.
fn needs_extension(sandbox: &v1::Sandbox, now: i64, ttl: Duration, busy_for: Duration) -> bool {
    let wanted = now.saturating_add(nanos(ttl.saturating_add(busy_for)));
    let is_recent = (0..nanos(ttl / 10)).contains(&wanted.saturating_sub(sandbox.expire_time));
    is_ours(sandbox) && sandbox.expire_time != 0 && !is_recent
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_postponed_only_for_sandboxes_created_by_mcp() {
        let needs = |sandbox: &v1::Sandbox, now| {
            needs_extension(sandbox, now, Duration::from_nanos(1_000), Duration::from_nanos(50))
        };
        let labels = [(CREATED_BY.to_owned(), CREATOR.to_owned())].into();
        let own = v1::Sandbox { labels, expire_time: 1_000, ..Default::default() };
        assert_eq!([-500, 49, 50].map(|now| needs(&own, now)), [true, false, true]);
        let permanent = v1::Sandbox { expire_time: 0, ..own };
        let foreign = v1::Sandbox { expire_time: 1_000, ..Default::default() };
        assert!(!needs(&permanent, 900) && !needs(&foreign, 900));
    }
}
