//! Selecting a sandbox, and the table of sandboxes.

use std::time::Duration;

use clap::Args;
use sandkeeper_cli_base::context::Context;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_cli_base::{human, output};
use sandkeeper_client::{Code, v1};
use sandkeeper_system::unix_time;
use uuid::Uuid;

/// A sandbox, by its name (in `--namespace`) or by its id.
#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
pub struct Target {
    /// Sandbox name or ID
    #[arg(value_name = "NAME")]
    pub name: Option<String>,
    /// Select the sandbox by ID instead of by name and namespace
    #[arg(long = "id", value_name = "SANDBOX_ID")]
    pub sandbox_id: Option<String>,
}

impl Target {
    /// The API's reference to the sandbox. See [`resolve`].
    pub async fn resolve(&self, context: &Context) -> Result<v1::SandboxRef, CliError> {
        resolve(self.to_ref(context.namespace()), context).await
    }

    /// The reference as it was typed, before [`resolve`].
    pub fn to_ref(&self, namespace: String) -> v1::SandboxRef {
        match (&self.name, &self.sandbox_id) {
            (Some(name), _) => v1::SandboxRef { namespace, name: name.clone(), ..Default::default() },
            (None, id) => v1::SandboxRef { sandbox_id: id.clone().unwrap_or_default(), ..Default::default() },
        }
    }
}

/// The sandbox with this name in the command's namespace, or else with this ID. See [`resolve`].
pub async fn named(name: &str, context: &Context) -> Result<v1::SandboxRef, CliError> {
    resolve(
        v1::SandboxRef { namespace: context.namespace(), name: name.to_owned(), ..Default::default() },
        context,
    )
    .await
}

/// Turns a name that is a sandbox's ID into a reference by ID. Only a name with the form of an ID costs calls.
///
/// A name wins, also that of a removed sandbox, so that repeating a `terminate` never reaches a second sandbox.
pub async fn resolve(typed: v1::SandboxRef, context: &Context) -> Result<v1::SandboxRef, CliError> {
    if Uuid::try_parse(&typed.name).is_err() {
        return Ok(typed);
    }
    let mut by_name = typed.clone();
    // Some commands leave the namespace to the server, but the history would search all namespaces.
    if by_name.namespace.is_empty() {
        context.identify().await?;
        by_name.namespace = context.namespace();
    }
    let by_id = v1::SandboxRef { sandbox_id: typed.name.clone(), ..Default::default() };
    let is_id =
        !Box::pin(is_known(by_name, context)).await? && Box::pin(is_known(by_id.clone(), context)).await?;
    Ok(if is_id { by_id } else { typed })
}

/// Whether the sandbox exists, or the history remembers it.
async fn is_known(sandbox: v1::SandboxRef, context: &Context) -> Result<bool, CliError> {
    match context.client.get(sandbox.clone(), context.read()).await {
        Err(error) if error.code() == Some(Code::NotFound) => {}
        found => return Ok(found.map(|_| true)?),
    }
    let v1::SandboxRef { sandbox_id, namespace, name } = sandbox;
    let filter = Some(v1::EventFilter { namespace, name, sandbox_id, ..Default::default() });
    let request = v1::ListEventsRequest { filter, limit: 1, read: Some(context.read()), before_revision: 0 };
    Ok(!context.client.events(request).await?.events.is_empty())
}

/// Moves an ID that was typed in place of a name to its own field of the filter.
pub async fn resolve_filter(filter: v1::EventFilter, context: &Context) -> Result<v1::EventFilter, CliError> {
    if !filter.sandbox_id.is_empty() {
        return Ok(filter);
    }
    let typed = v1::SandboxRef { namespace: filter.namespace, name: filter.name, ..Default::default() };
    let v1::SandboxRef { sandbox_id, namespace, name } = resolve(typed, context).await?;
    Ok(v1::EventFilter { namespace, name, sandbox_id, ..filter })
}

/// The options of a command that changes a sandbox.
#[derive(Args, Clone, Debug)]
pub struct ChangeArgs {
    /// Fail unless the sandbox is still at this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub expected_revision: u64,
    /// Idempotency key: repeating a request with the same ID has no further effect [default: generated]
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    pub request_id: String,
}

/// The idempotency key of a command that changes something else than a sandbox.
#[derive(Args, Clone, Debug)]
pub struct RequestId {
    /// Idempotency key: repeating a request with the same ID has no further effect [default: generated]
    #[arg(long, value_name = "ID", default_value = "", hide_default_value = true)]
    pub request_id: String,
}

/// Selects this sandbox, even after another one has taken its name.
pub fn by_id(sandbox: &v1::Sandbox) -> v1::SandboxRef {
    v1::SandboxRef { sandbox_id: sandbox.sandbox_id.clone(), ..Default::default() }
}

/// The sandbox's termination grace period.
pub fn grace(sandbox: &v1::Sandbox) -> Duration {
    sandbox.termination_grace.and_then(|grace| grace.try_into().ok()).unwrap_or_default()
}

/// A table with one sandbox.
pub fn row(sandbox: &v1::Sandbox) -> String {
    rows(std::slice::from_ref(sandbox), false)
}

/// A table of sandboxes.
pub fn rows(sandboxes: &[v1::Sandbox], with_namespace: bool) -> String {
    table(sandboxes, with_namespace, false)
}

/// Like [`rows`], with a column for the owners if there are any.
pub fn rows_with_owners(sandboxes: &[v1::Sandbox], with_namespace: bool) -> String {
    table(sandboxes, with_namespace, sandboxes.iter().any(|sandbox| sandbox.owner.is_some()))
}

fn table(sandboxes: &[v1::Sandbox], with_namespace: bool, with_owner: bool) -> String {
    let now = unix_time::now_nanos();
    let mut header = vec!["NAME", "PHASE", "AGENT", "GEN", "ENDPOINTS", "AGE", "SANDBOX ID"];
    if with_namespace {
        header.insert(0, "NAMESPACE");
    }
    let any_expires = sandboxes.iter().any(|sandbox| sandbox.expire_time != 0);
    if any_expires {
        header.push("EXPIRES");
    }
    let any_warm = sandboxes.iter().any(|sandbox| sandbox.warm || sandbox.golden);
    if any_warm {
        header.push("WARM POOL");
    }
    header.extend(with_owner.then_some("OWNER"));
    let row = |sandbox: &v1::Sandbox| {
        let mut row = vec![
            sandbox.name.clone(),
            human::phase(sandbox),
            human::or_none(&sandbox.agent_id),
            human::number_or_none(sandbox.generation),
            human::or_none(&sandbox.endpoints.join(",")),
            human::age(sandbox.create_timestamp, now),
            sandbox.sandbox_id.clone(),
        ];
        if with_namespace {
            row.insert(0, sandbox.namespace.clone());
        }
        if any_expires {
            row.push(human::until(sandbox.expire_time, now));
        }
        if sandbox.golden {
            row.push(format!("{} (golden)", sandbox.template));
        } else if any_warm {
            row.push(human::or_none(if sandbox.warm { &sandbox.template } else { "" }));
        }
        row.extend(with_owner.then(|| human::or_none(&human::owner(sandbox.owner.as_ref()))));
        row
    };
    output::table(&header, sandboxes.iter().map(row))
}

/// A table with the response's sandbox, or a note that it has none.
pub fn row_or_none(sandbox: Option<&v1::Sandbox>) -> String {
    sandbox.map_or_else(|| "The response contains no sandbox.".to_owned(), row)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_name_or_an_id() {
        let by_name = Target { name: Some("web".into()), sandbox_id: None }.to_ref("prod".into());
        assert_eq!((by_name.namespace.as_str(), by_name.name.as_str()), ("prod", "web"));
        let by_id = Target { name: None, sandbox_id: Some("abc".into()) }.to_ref("prod".into());
        assert_eq!((by_id.sandbox_id.as_str(), by_id.namespace.as_str()), ("abc", ""));
    }

    #[test]
    fn rows_of_sandboxes() {
        let web = v1::Sandbox {
            sandbox_id: "e4b85f2f7d8fb1918a47168a87c62761".into(),
            namespace: "default".into(),
            name: "web".into(),
            phase: v1::Phase::Running.into(),
            agent_id: "agent-1".into(),
            generation: 1,
            endpoints: vec!["127.0.0.1:8080".into()],
            ..Default::default()
        };
        let waits =
            v1::Sandbox { name: "waits".into(), phase: v1::Phase::Pending.into(), ..Default::default() };
        insta::assert_snapshot!(rows(&[web, waits], true), @r"
        NAMESPACE   NAME    PHASE     AGENT     GEN   ENDPOINTS        AGE   SANDBOX ID
        default     web     RUNNING   agent-1   1     127.0.0.1:8080   -     e4b85f2f7d8fb1918a47168a87c62761
                    waits   PENDING   -         -     -                -
        ");
    }
}
