//! Keeps an old control node from silently dropping a request field that it does not know.

use std::time::{Duration, Instant};

use anyhow::anyhow;
use sandkeeper_client::{Client, ClientError, Code, v1};
use tokio::time::sleep;

use crate::error::CliError;

/// The first cluster version in which every node knows the field `runtime_class`.
const RUNTIME_CLASSES: u64 = 4;
/// The first cluster version in which every node knows volumes, stop, start and changes of the environment.
const VOLUMES: u64 = 5;
/// The first cluster version with suspend and resume.
const SUSPEND: u64 = 8;
/// The first cluster version with tokens, quotas and secured clusters.
const SECURITY: u64 = 7;
/// The first cluster version with templates, egress rules, idle timeouts, `no_init` and `allow_setuid`.
const TEMPLATES: u64 = 8;
/// The first cluster version with SSH keys, saved memory and templates of other namespaces.
const BOXES: u64 = 10;
/// The pause before asking again after a node that lags behind has responded.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Checks the cluster version before a request with a new field is sent. A node of release 0.1.0 ignores such a field:
/// it would run a sandbox without its volumes, or with less isolation than was asked for.
pub struct VersionCheck {
    client: Client,
    /// The version that was last read. It never decreases.
    version: u64,
}

impl VersionCheck {
    pub fn new(client: &Client) -> Self {
        Self { client: client.clone(), version: 0 }
    }

    /// Call this before sending `create`.
    pub async fn allow(&mut self, create: &v1::CreateSandboxRequest) -> Result<(), CliError> {
        if !create.template_namespace.is_empty() {
            self.require(BOXES, &format!("cannot create {}: a template of another namespace", create.name))
                .await?;
        }
        let settings = [
            ("a template", !create.template.is_empty()),
            ("an egress rule", create.egress.is_some()),
            ("an idle timeout", create.idle.is_some()),
            ("--no-init", create.no_init),
            ("--allow-setuid", create.allow_setuid),
        ];
        if let Some((setting, _)) = settings.iter().find(|(_, is_set)| *is_set) {
            self.require(TEMPLATES, &format!("cannot create {}: {setting}", create.name)).await?;
        }
        if !create.volumes.is_empty() || create.home.is_some() || create.disk.is_some() {
            self.require_volumes(&format!("cannot create {}: a volume", create.name)).await?;
        }
        if create.runtime_class.is_empty() || self.reaches(RUNTIME_CLASSES).await? {
            return Ok(());
        }
        Err(CliError::Failed(anyhow!(
            "cannot create {}: a runtime class needs cluster version {RUNTIME_CLASSES}, and the cluster is at version \
             {}; upgrade every control node, or use the label runtime-class={}",
            create.name,
            self.version,
            create.runtime_class
        )))
    }

    /// Fails unless the cluster supports volumes. `feature` is the subject of the error message.
    pub async fn require_volumes(&mut self, feature: &str) -> Result<(), CliError> {
        self.require(VOLUMES, feature).await
    }

    /// Like [`Self::require_volumes`], for the memory of virtual machines.
    pub async fn require_saved_memory(&mut self, feature: &str) -> Result<(), CliError> {
        self.require(BOXES, feature).await
    }

    /// Like [`Self::require_volumes`], for tokens and quotas.
    pub async fn require_security(&mut self, feature: &str) -> Result<(), CliError> {
        self.require(SECURITY, feature).await
    }

    /// Whether every node knows SSH keys and their events.
    pub async fn has_ssh_keys(&mut self) -> Result<bool, CliError> {
        self.reaches(BOXES).await
    }

    async fn require(&mut self, version: u64, feature: &str) -> Result<(), CliError> {
        if self.reaches(version).await? {
            return Ok(());
        }
        Err(CliError::Failed(anyhow!(
            "{feature} needs cluster version {version}, and the cluster is at version {}; upgrade every control node",
            self.version
        )))
    }

    async fn reaches(&mut self, version: u64) -> Result<bool, CliError> {
        if self.version < version {
            self.version = self.version.max(self.current(version).await?);
        }
        Ok(self.version >= version)
    }

    /// The cluster version. A result below `wanted` is never stale.
    async fn current(&self, wanted: u64) -> Result<u64, CliError> {
        // A version that is high enough needs no linearizable read.
        let version = self.client.status().await?.cluster_version;
        if version >= wanted {
            return Ok(version);
        }
        let revision = self.client.revision().await?;
        let began = Instant::now();
        loop {
            // After a failover or through a balancer, another node responds, which may lag behind the read.
            let status = self.client.status().await?;
            let header = status.header.unwrap_or_default();
            if status.cluster_version >= wanted || header.revision >= revision {
                return Ok(status.cluster_version);
            }
            if began.elapsed() >= self.client.deadline() {
                return Err(CliError::Failed(anyhow!(
                    "cannot read the cluster version: {} lags behind the cluster; see `sandkeeper cluster status`",
                    header.node
                )));
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Replaces the bare UNIMPLEMENTED of a node that predates `command`.
pub fn explain_unimplemented(command: &str, error: CliError) -> CliError {
    explain(command, VOLUMES, error)
}

/// Like [`explain_unimplemented`], for `suspend` and `resume`.
pub fn explain_no_suspend(command: &str, error: CliError) -> CliError {
    explain(command, SUSPEND, error)
}

/// Like [`explain_unimplemented`], for a command that calls `AccessService`.
pub fn explain_no_access_service(command: &str, error: CliError) -> CliError {
    explain(command, SECURITY, error)
}

/// Like [`explain_unimplemented`], for a command about the processes, ports or statistics of a sandbox.
pub fn explain_no_tasks(command: &str, error: CliError) -> CliError {
    /// The first cluster version with a supervisor in each sandbox.
    const TASKS: u64 = 8;
    explain(command, TASKS, error)
}

/// Like [`explain_unimplemented`], for `sandkeeper template`.
pub fn explain_no_templates(error: CliError) -> CliError {
    explain("template", TEMPLATES, error)
}

/// Like [`explain_unimplemented`], for `sandkeeper ssh-key`.
pub fn explain_no_ssh_keys(error: CliError) -> CliError {
    explain("ssh-key", BOXES, error)
}

fn explain(command: &str, version: u64, error: CliError) -> CliError {
    match error {
        CliError::Client(ClientError::Refused(refusal)) if refusal.code == Code::Unimplemented => {
            CliError::Failed(anyhow!(
                "the server at {} does not support `sandkeeper {command}`, which needs cluster version {version}; \
                 upgrade every control node, and check that this is an API port (--listen-api)",
                refusal.server
            ))
        }
        other => other,
    }
}
