//! `dev --install`: builds the templates that the cluster lacks, and gets them ready for the first create.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use sandkeeper_client::{Client, ClientError, v1};
use tokio::time::{sleep, timeout};

use super::DevArgs;
use crate::cmd::template::build::find;
use crate::cmd::template::install::Caller;
use crate::error::CliError;
use crate::human;
use crate::output::{note, warning};

const NAMESPACE: &str = "default";
/// How long the first sandbox of a template may take to start.
const FIRST_START: Duration = Duration::from_mins(5);
/// How long a pool may report a problem. After a restart, it briefly reports that the agents are cordoned.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Installs the templates, and writes the log of each build to the directory `logs`.
pub async fn install(args: &DevArgs, client: &Client, logs: &Path) -> Result<(), CliError> {
    for name in &args.install {
        if is_installed(client, name).await? {
            note(format!(
                "Template {name} is already installed. `sandkeeper template install {name}` rebuilds it."
            ));
            continue;
        }
        let keep =
            if args.data_dir.is_some() { "" } else { " Add --data-dir to keep it for the next start." };
        note(format!("Installing template {name}.{keep}"));
        let began = Instant::now();
        let request = args.install_flags.prepare(name, client, NAMESPACE).await?;
        let caller = Caller::Dev { log_file: logs.join(format!("build-{name}.log")) };
        Box::pin(args.install_flags.build(client, request, caller)).await?;
        note(format!("Built template {name} in {}.", human::duration(began.elapsed())));
        if args.warm_min.unwrap_or_default() == 0 {
            note(format!("Starting template {name} once, so that its image is unpacked."));
            if let Err(error) = Box::pin(start_once(client, name)).await {
                warning(&format!("cannot start a sandbox of template {name}: {error}"));
            }
        }
    }
    // The pools come last, so that they take no capacity from the builds.
    let Some(warm_min) = args.warm_min else { return Ok(()) };
    for name in &args.install {
        let request = v1::UpdateTemplateRequest {
            r#ref: Some(v1::TemplateRef { namespace: NAMESPACE.to_owned(), name: name.clone() }),
            update_mask: Some(prost_types::FieldMask { paths: vec!["warm_min".to_owned()] }),
            warm_min,
            ..Default::default()
        };
        Box::pin(client.update_template(request)).await?;
    }
    for name in args.install.iter().filter(|_| warm_min > 0) {
        note(format!("Waiting for a warm instance of {name}."));
        let warm = timeout(FIRST_START, Box::pin(until_warm(client, name))).await;
        if let Err(error) = warm.context("it is still starting").flatten() {
            warning(&format!(
                "template {name} has no warm instance: {error}; see `sandkeeper template get {name}`"
            ));
        }
    }
    Ok(())
}

async fn is_installed(client: &Client, name: &str) -> Result<bool, CliError> {
    let Some(template) = find(client, NAMESPACE, name).await? else { return Ok(false) };
    if template.spec.is_none_or(|spec| spec.image.is_empty()) {
        return Err(CliError::Usage(format!(
            "cannot install {name}: the cluster has a template of that name without an image, whose sandboxes are \
             not isolated; use another --data-dir, or start without --install and run \
             `sandkeeper template install {name}`"
        )));
    }
    Ok(true)
}

async fn until_warm(client: &Client, name: &str) -> anyhow::Result<()> {
    let mut stalled = Duration::ZERO;
    loop {
        let pool = find(client, NAMESPACE, name).await?.context("it was deleted")?.pool.unwrap_or_default();
        if pool.ready > 0 {
            return Ok(());
        }
        if pool.starting == 0 && !pool.problem.is_empty() {
            stalled += POLL_INTERVAL;
            if stalled >= PROBLEM_TIMEOUT {
                bail!("{}", pool.problem);
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Starts a sandbox and terminates it. A user's first create could otherwise outlast the timeout of E2B's SDKs.
async fn start_once(client: &Client, template: &str) -> Result<(), ClientError> {
    let request = v1::CreateSandboxRequest {
        namespace: NAMESPACE.to_owned(),
        name: format!("{template}-first-start"),
        template: template.to_owned(),
        expiry: FIRST_START.try_into().ok().map(v1::create_sandbox_request::Expiry::Ttl),
        ..Default::default()
    };
    let sandbox_id =
        client.with_deadline(FIRST_START).create(request).await?.sandbox.unwrap_or_default().sandbox_id;
    let terminate = v1::TerminateSandboxRequest {
        r#ref: Some(v1::SandboxRef { sandbox_id, ..Default::default() }),
        termination_grace: Duration::ZERO.try_into().ok(),
        ..Default::default()
    };
    client.terminate(terminate).await.map(drop)
}
