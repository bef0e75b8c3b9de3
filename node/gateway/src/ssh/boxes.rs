//! The boxes of one key, and the sandboxes behind them.
//!
//! Architecture invariant: a sandbox is reached only through [`Boxes::find`] or [`Boxes::list`], which check that both its
//! name and its label contain the owner's id. Keys that share a namespace therefore reach only the boxes that they were given.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use sandkeeper_client::{Client, ClientError, Code, Reason, v1};
use sandkeeper_vocabulary::labels::SSH_KEY;

use super::commands::BoxName;
use super::config::SshConfig;
pub(super) use super::messages::describe;
use crate::gateway::reference;

/// How long a removal waits until the box no longer counts against the quota.
const REMOVE_WAIT: Duration = Duration::from_secs(10);
/// The most templates that an error suggests.
const SUGGESTED_TEMPLATES: usize = 10;

/// The boxes of one key.
pub(super) struct Boxes {
    client: Client,
    key: v1::SshKey,
    config: Arc<SshConfig>,
}

/// A box error. The text is for the user.
#[derive(Debug, thiserror::Error)]
pub(super) enum BoxError {
    #[error("you have no box named {0}; `list` shows your boxes, and `spinup {0}` creates it")]
    NotFound(BoxName),
    #[error("{}", describe(.0))]
    Cluster(#[from] ClientError),
    #[error("{0}")]
    Other(String),
}

impl Boxes {
    /// `client` must act for `key`.
    pub(super) fn new(client: Client, key: v1::SshKey, config: Arc<SshConfig>) -> Self {
        Self { client, key, config }
    }

    pub(super) fn client(&self) -> &Client {
        &self.client
    }

    pub(super) fn key(&self) -> &v1::SshKey {
        &self.key
    }

    /// Whether signup is open, but this key was registered explicitly. Its user may expect a namespace of their own.
    pub(super) fn has_unexpected_namespace(&self) -> bool {
        self.config.signup_quota.is_some() && !self.key.signed_up
    }

    /// The id that this key's boxes carry.
    fn owner(&self) -> &String {
        if self.key.boxes_of.is_empty() { &self.key.id } else { &self.key.boxes_of }
    }

    /// The start of the names of this key's sandboxes.
    fn prefix(&self) -> String {
        format!("box-{}-", self.owner())
    }

    fn labels(&self) -> BTreeMap<String, String> {
        [(SSH_KEY.to_owned(), self.owner().clone())].into()
    }

    /// `None`: the sandbox is not a box of this key.
    fn box_name(&self, sandbox: &v1::Sandbox) -> Option<BoxName> {
        let name = BoxName::parse(sandbox.name.strip_prefix(&self.prefix())?).ok()?;
        (sandbox.labels.get(SSH_KEY) == Some(self.owner())).then_some(name)
    }

    pub(super) async fn find(&self, name: &BoxName) -> Result<Option<v1::Sandbox>, BoxError> {
        let namespace = self.key.namespace.clone();
        let full_name = format!("{}{name}", self.prefix());
        let target = v1::SandboxRef { namespace, name: full_name, sandbox_id: String::new() };
        let sandbox = match self.client.get(target, v1::ReadOptions::default()).await {
            Ok(found) => found.sandbox.unwrap_or_default(),
            Err(error) if error.code() == Some(Code::NotFound) => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if matches!(sandbox.phase(), v1::Phase::Terminating | v1::Phase::Gone) {
            return Ok(None);
        }
        if self.box_name(&sandbox).as_ref() != Some(name) {
            return Err(BoxError::Other(format!(
                "the sandbox {} is not your box, because it lacks the label {SSH_KEY}={}; use another name",
                sandbox.name,
                self.owner()
            )));
        }
        Ok(Some(sandbox))
    }

    pub(super) async fn list(&self) -> Result<BTreeMap<BoxName, v1::Sandbox>, BoxError> {
        let namespace = self.key.namespace.clone();
        let label_selector = self.labels();
        let request = v1::ListSandboxesRequest { namespace, label_selector, ..Default::default() };
        let all = self.client.list_all(request).await?.sandboxes.into_iter();
        let live = all.filter(|sandbox| sandbox.phase() != v1::Phase::Terminating);
        Ok(live.filter_map(|sandbox| Some((self.box_name(&sandbox)?, sandbox))).collect())
    }

    /// Checks a user's choice of a template for a box. The cluster would let the gateway use any. The unshared templates
    /// of the key's own namespace are ruled out too, because they may have secrets.
    pub(super) async fn choose_template(
        &self,
        name: &BoxName,
        text: &str,
    ) -> Result<v1::TemplateRef, BoxError> {
        let all = self.client.usable_templates(&self.key.namespace).await?.into_iter();
        let mut shared: BTreeMap<_, _> = all
            .filter(|template| template.shared)
            .map(|v1::Template { namespace, name, .. }| {
                (format!("{namespace}/{name}"), v1::TemplateRef { namespace, name })
            })
            .collect();
        let Some(template) = shared.remove(text) else {
            let names: Vec<_> = shared.into_keys().take(SUGGESTED_TEMPLATES).collect();
            let advice = if names.is_empty() {
                "omit --template".to_owned()
            } else {
                format!("try {}", names.join(", "))
            };
            return Err(BoxError::Other(format!("{text:.128} is not a shared template; {advice}")));
        };
        let recorded = if template.namespace == self.key.namespace { &template.name } else { text };
        if self.find(name).await?.is_some_and(|existing| existing.template != recorded) {
            return Err(BoxError::Other(format!(
                "box {name} already exists with another template; use another name, or `remove {name}` first"
            )));
        }
        Ok(template)
    }

    /// Creates a box, and waits until it runs. `None`: another login has created it first, or the deadline has passed.
    pub(super) async fn create(
        &self,
        name: &BoxName,
        chosen: Option<&v1::TemplateRef>,
        deadline: Duration,
    ) -> Result<Option<v1::Sandbox>, BoxError> {
        let SshConfig { template, idle_timeout, idle_action, .. } = &*self.config;
        let template = chosen.unwrap_or(template);
        let timeout = (*idle_timeout).try_into().ok();
        let request = v1::CreateSandboxRequest {
            namespace: self.key.namespace.clone(),
            name: format!("{}{name}", self.prefix()),
            labels: self.labels(),
            template: template.name.clone(),
            template_namespace: template.namespace.clone(),
            idle: Some(v1::IdlePolicy { timeout, action: (*idle_action).into() }),
            wait_for_capacity: true,
            ..Default::default()
        };
        match self.client.with_deadline(deadline).create(request).await {
            Ok(created) => Ok(created.sandbox),
            Err(error) => match error.known_reason() {
                // None of these is final. The caller reads the box again, and goes on from its phase.
                Reason::NameTaken | Reason::NotRunningYet | Reason::AgentLost => Ok(None),
                Reason::TemplateNotFound => Err(BoxError::Other(format!(
                    "cannot create box {name}: the template {1} does not exist yet; ask the operator to run \
                     `sandkeeper template create {1} -n {0}`",
                    template.namespace, template.name
                ))),
                Reason::QuotaExceeded => Err(BoxError::Other(format!(
                    "cannot create box {name}: {}; `remove NAME` deletes a box",
                    describe(&error)
                ))),
                _ => Err(BoxError::Other(format!("cannot create box {name}: {}", describe(&error)))),
            },
        }
    }

    pub(super) async fn remove(&self, name: &BoxName) -> Result<(), BoxError> {
        let sandbox = self.find(name).await?.ok_or_else(|| BoxError::NotFound(name.clone()))?;
        let request = v1::TerminateSandboxRequest {
            r#ref: Some(reference(&sandbox)),
            termination_grace: Some(prost_types::Duration::default()),
            ..Default::default()
        };
        self.client.terminate(request).await?;
        // The box is removed even if its agent is slow to confirm that.
        let _ = self.client.with_deadline(REMOVE_WAIT).wait(reference(&sandbox), [v1::Phase::Gone]).await;
        Ok(())
    }
}
