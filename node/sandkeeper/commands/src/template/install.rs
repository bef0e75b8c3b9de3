//! Builds the built-in templates, for `template install` and `dev --install`.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;

use anyhow::{Context as _, anyhow};
use clap::Args;
use clap::builder::{NonEmptyStringValueParser, PossibleValue, PossibleValuesParser};
use sandkeeper_cli_base::blocking::blocking_or_fail;
use sandkeeper_cli_base::error::CliError;
use sandkeeper_client::text::escape;
use sandkeeper_client::{Client, v1};
use sandkeeper_templates::builtin;
use sandkeeper_vocabulary::capabilities;

use super::build::find;
use crate::image::build::flags::BuildFlags;
use crate::image::build::report::{Detail, Report};
use crate::image::build::session::{self, Failure};
use crate::image::import::import;

/// The name of an image that `--base-image` imports.
const IMPORTED_BASE: &str = "template-base";
/// How many lines of the log an error quotes.
const TAIL_LINES: usize = 20;
const BASE_IMAGE_ADVICE: &str = "To use another registry, pass --base-image REGISTRY/debian:13-slim. Without a \
    registry, pass an archive from `docker save`: --base-image ./debian.tar.";

/// The command that installs a template.
pub enum Caller {
    /// A signal cancels the build. The log can be read from the cluster afterwards.
    TemplateInstall,
    /// A signal or a failure stops the whole cluster, so the log is written to a file.
    Dev { log_file: PathBuf },
}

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
    /// What to show of the build: auto for the current step, or plain for the whole log [default: auto on a
    /// terminal, otherwise plain]
    #[arg(long, value_name = "MODE", value_parser = ["auto", "plain"])]
    progress: Option<String>,
    #[command(flatten)]
    flags: BuildFlags,
}

impl InstallFlags {
    /// The flags that decide what the image contains, as text.
    pub fn inputs(&self) -> Result<String, CliError> {
        Ok(serde_json::to_string(&(&self.base_image, self.flags.args()?)).map_err(anyhow::Error::new)?)
    }

    /// Imports the base image if it is an archive, and returns the request that builds the template.
    pub async fn prepare(
        &self,
        name: &str,
        client: &Client,
        namespace: &str,
    ) -> Result<Box<v1::StartBuildRequest>, CliError> {
        let template =
            builtin::find(name).with_context(|| format!("there is no built-in template {name}"))?;
        if template.needs_nesting() && Box::pin(lacks_nesting(client)).await {
            return Err(anyhow!(
                "cannot install {name}: no agent allows nesting; pass --allow-nesting to `sandkeeper dev`, or to an \
                 agent with --runtime oci"
            )
            .into());
        }
        let args = self.flags.args()?;
        let mut base = self.base_image.clone();
        if let Some(path) = self.base_image.as_ref().filter(|base| base.starts_with(['/', '.'])) {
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
            // A new template's memory must fit what the namespace may use.
            *bytes = client.ceilings(namespace).await.memory(bytes.cast_unsigned()).cast_signed();
        }
        Box::pin(self.flags.clone().fill(&mut request, client, namespace)).await?;
        Ok(request)
    }

    /// Runs a request from [`Self::prepare`]. A failure has the end of the log, and says where the rest is.
    pub async fn build(
        &self,
        client: &Client,
        request: Box<v1::StartBuildRequest>,
        caller: Caller,
    ) -> Result<(), CliError> {
        let v1::BuildRef { namespace, build_id } = request.r#ref.clone().unwrap_or_default();
        let from_line = from_line(&request);
        let is_plain =
            self.progress.as_deref().map_or_else(|| !io::stderr().is_terminal(), |mode| mode == "plain");
        let dockerfile = request.recipe.as_ref().map_or("", |recipe| &recipe.dockerfile);
        let report =
            Report::new(if is_plain { Detail::Log } else { Detail::Progress }).with_titles(dockerfile);
        let built = match caller {
            Caller::TemplateInstall => {
                Box::pin(session::run_until_interrupted(client, request, &report)).await
            }
            Caller::Dev { .. } => Box::pin(session::run(client, request, &report)).await,
        };
        let log = report.into_log();
        let whole_log = match caller {
            Caller::TemplateInstall => {
                format!("`sandkeeper image builds logs {build_id} -n {namespace}` prints the whole log.")
            }
            Caller::Dev { log_file } => save(&log, log_file).await?,
        };
        let Err(CliError::Failed(error)) = built else { return built.map(drop) };
        let failure = error.downcast::<Failure>()?;
        let mut lines = vec![failure.to_string()];
        if Some(failure.0.line as usize) == from_line {
            lines.push(BASE_IMAGE_ADVICE.to_owned());
        } else if !is_plain && !log.is_empty() && failure.0.exit_code.is_none() {
            // The message of a failed command already ends with its output.
            lines.push("The log ends with:".to_owned());
            lines.extend_from_slice(&log[log.len().saturating_sub(TAIL_LINES)..]);
        }
        lines.push(whole_log);
        Err(anyhow!(lines.join("\n")).into())
    }
}

/// Whether no agent allows nesting. A caller who may not list agents finds that out at the first create.
async fn lacks_nesting(client: &Client) -> bool {
    client.list_agents(v1::ReadOptions::default()).await.is_ok_and(|list| {
        let capabilities = list.agents.into_iter().filter_map(|agent| agent.capabilities);
        !capabilities.flat_map(|declared| declared.features).any(|feature| feature == capabilities::NESTING)
    })
}

/// The line at which a build fails if it cannot get its base image.
fn from_line(request: &v1::StartBuildRequest) -> Option<usize> {
    Some(request.recipe.as_ref()?.dockerfile.lines().position(|line| line.starts_with("FROM "))? + 1)
}

/// Writes a log to a file, and returns a sentence about the result. A full disk must not hide the build's own error.
async fn save(log: &[String], path: PathBuf) -> Result<String, CliError> {
    let text = format!("{}\n", escape(&log.join("\n")));
    blocking_or_fail(move || {
        anyhow::Ok(match std::fs::write(&path, text) {
            Ok(()) => format!("The whole log is in {}", path.display()),
            Err(error) => format!("Cannot write the whole log to {}: {error}", path.display()),
        })
    })
    .await
}
