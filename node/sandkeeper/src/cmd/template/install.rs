//! Builds the built-in templates, for `template install` and `dev --install`.

use std::time::Duration;

use anyhow::Context as _;
use clap::Args;
use clap::builder::{NonEmptyStringValueParser, PossibleValue, PossibleValuesParser};
use sandkeeper_client::{Client, ClientError, v1};
use sandkeeper_gateway::builtin;

use super::build::find;
use crate::cmd::image::build::flags::BuildFlags;
use crate::cmd::image::build::session;
use crate::cmd::image::import::import;
use crate::error::CliError;
use crate::output::note;

/// The name of an image that `--base-image` imports.
const IMPORTED_BASE: &str = "template-base";
/// How long the first sandbox of a new template may take to start.
const FIRST_START: Duration = Duration::from_mins(5);

/// A parser for the name of a built-in template.
pub fn names() -> PossibleValuesParser {
    builtin::TEMPLATES
        .iter()
        .map(|template| PossibleValue::new(template.name).help(template.description))
        .into()
}

#[derive(Args, Clone, Debug, Default, PartialEq)]
#[command(next_help_heading = "Build")]
pub struct InstallFlags {
    /// Debian-based image to build on. A path that starts with / or . is an archive, which is imported as template-base
    #[arg(long, value_name = "IMAGE", value_parser = NonEmptyStringValueParser::new())]
    base_image: Option<String>,
    #[command(flatten)]
    flags: BuildFlags,
}

impl InstallFlags {
    /// Imports the base image if it is an archive, and returns the request that builds the template.
    pub async fn prepare(
        &self,
        name: &str,
        client: &Client,
        namespace: &str,
    ) -> Result<Box<v1::StartBuildRequest>, CliError> {
        let template =
            builtin::find(name).with_context(|| format!("there is no built-in template {name}"))?;
        let (args, mut base) = (self.flags.args()?, self.base_image.clone());
        if let Some(path) = base.take_if(|base| base.starts_with(['/', '.'])) {
            let imported =
                Box::pin(import(client, namespace, path.into(), Some(IMPORTED_BASE.to_owned()))).await?;
            base = imported.images.first().map(|image| format!("{IMPORTED_BASE}@{}", image.digest));
        }
        let mut request = Box::new(template.build_request(base.as_deref(), args));
        if let Some(existing) = find(client, namespace, name).await?.and_then(|template| template.spec) {
            builtin::keep_settings(&mut request, existing);
        } else if let Some(bytes) =
            request.template_spec.as_mut().and_then(|spec| spec.resources.as_mut()?.memory_bytes.as_mut())
        {
            *bytes = client.ceilings(namespace).await.memory(bytes.cast_unsigned()).cast_signed();
        }
        Box::pin(self.flags.clone().fill(&mut request, client, namespace)).await?;
        Ok(request)
    }

    /// Installs those of the templates that the default namespace lacks.
    pub async fn install_missing(&self, names: &[String], client: &Client) -> Result<(), CliError> {
        for name in names {
            if let Some(template) = find(client, "default", name).await? {
                if template.spec.is_none_or(|spec| spec.image.is_empty()) {
                    return Err(CliError::Usage(format!(
                        "cannot install {name}: the cluster has a template of that name without an image, whose \
                         sandboxes are not isolated; use another --data-dir, or start without --install and run \
                         `sandkeeper template install {name}`"
                    )));
                }
                note(format!(
                    "Template {name} is already installed. `sandkeeper template install {name}` rebuilds it."
                ));
            } else {
                note(format!("Installing template {name}."));
                session::run(client, self.prepare(name, client, "default").await?).await?;
                note(format!("Starting template {name} once, so that its image is unpacked."));
                if let Err(error) = Box::pin(start_once(client, name)).await {
                    note(format!("warning: cannot start a sandbox of template {name}: {error}"));
                }
            }
        }
        Ok(())
    }
}

/// Starts a sandbox and terminates it. A user's first create could otherwise outlast the timeout of E2B's SDKs.
async fn start_once(client: &Client, template: &str) -> Result<(), ClientError> {
    let request = v1::CreateSandboxRequest {
        namespace: "default".to_owned(),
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
