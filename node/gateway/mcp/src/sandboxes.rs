//! The tools that create, list and terminate sandboxes, and list their templates.

use std::collections::BTreeMap;

use rmcp::handler::server::wrapper::{Json, Parameters};
use rmcp::{schemars, tool, tool_router};
use sandkeeper_client::{split_template, v1, versions};
use sandkeeper_egress_rules::RuleSet;
use sandkeeper_system::unix_time;
use sandkeeper_vocabulary::{labels, nanos};
use serde::{Deserialize, Serialize};

use crate::egress::{self, Egress};
use crate::error::ToolError;
use crate::scope::{CREATOR, START_DEADLINE, Scope};

const PAGE_SIZE: u32 = 100;
/// The main command of a sandbox from an image. It runs no program, so no command can kill it.
const PAUSE_COMMAND: &[&str] = &[":pause"];
/// Replaces [`PAUSE_COMMAND`] in a cluster whose agents may lack it. Not every `sleep` accepts `infinity`.
const SLEEP_COMMAND: &[&str] = &["sleep", "2147483647"];

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Create {
    /// A name of at most 63 lower-case letters, digits and hyphens. Default: a generated name.
    name: Option<String>,
    /// A template from list_templates. Default: the server's default template, unless `image` is set.
    template: Option<String>,
    /// A container image that has `sh`, such as `python:3`. It starts more slowly than a template.
    image: Option<String>,
    /// Environment variables for all commands in the sandbox.
    #[serde(default)]
    env: BTreeMap<String, String>,
    /// The CPU limit in thousandths of a CPU. Default: the template's.
    #[schemars(range(min = 1))]
    cpu_millis: Option<u32>,
    /// The memory limit in MiB. Default: the template's.
    #[schemars(range(min = 1))]
    memory_mib: Option<u32>,
    /// The only destinations that the sandbox may connect to, such as `pypi.org` or `*.github.com`. An empty list allows
    /// nothing. Default: all that the template allows.
    egress_allow: Option<Vec<String>>,
    /// Destinations that it may not connect to, even if they are allowed.
    #[serde(default)]
    egress_deny: Vec<String>,
    /// Headers that its HTTPS requests get, each as `HOST=Name: value`. One with a secret must come from list_secrets.
    #[serde(default)]
    egress_headers: Vec<String>,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct Terminate {
    /// The name of the sandbox.
    sandbox: String,
}

#[derive(Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
struct List {
    /// `next_page_token` of the previous result. Default: the first page.
    page_token: Option<String>,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(inline)]
struct Sandbox {
    /// Pass this as `sandbox` to the other tools.
    name: String,
    /// Such as `running`, `stopped`, `failed` or `terminating`.
    phase: String,
    /// Why the sandbox is in this phase.
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    template: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    image: String,
    /// When the sandbox is terminated unless it is used again. Null: never.
    expires_in_seconds: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    egress: Option<Egress>,
}

#[derive(Serialize, schemars::JsonSchema)]
struct Sandboxes {
    sandboxes: Vec<Sandbox>,
    /// Present if the list is truncated. Call again with this `page_token` for the next page.
    #[serde(skip_serializing_if = "String::is_empty")]
    next_page_token: String,
}

#[derive(Serialize, schemars::JsonSchema)]
#[schemars(inline)]
struct Template {
    name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    image: String,
    /// How many sandboxes can be created without waiting for a start.
    ready: u32,
}

#[derive(Serialize, schemars::JsonSchema)]
struct Templates {
    templates: Vec<Template>,
    /// The template that create_sandbox uses if it is given no template and no image.
    default: Option<String>,
}

impl From<v1::Sandbox> for Sandbox {
    fn from(sandbox: v1::Sandbox) -> Self {
        let phase = match sandbox.phase() {
            v1::Phase::Failed if sandbox.exit_code == Some(0) => "exited".to_owned(),
            phase => phase.as_str_name().trim_start_matches("PHASE_").to_ascii_lowercase(),
        };
        let egress = Egress::from_sandbox(&sandbox);
        let v1::Sandbox { name, reason, template, image, expire_time, .. } = sandbox;
        let expires_in_seconds =
            (expire_time != 0).then(|| (expire_time - unix_time::now_nanos()).max(0) / nanos::SECOND);
        Self { name, phase, reason, template, image, expires_in_seconds, egress }
    }
}

#[tool_router(router = sandbox_tools, vis = "pub(crate)")]
impl Scope {
    #[tool(
        title = "Create a sandbox",
        description = "Create a Linux sandbox, and return its name once it is running. All arguments are optional if \
            the server has a default template. Reuse one sandbox for related commands, and call terminate_sandbox when \
            you are done. A sandbox that is not used expires with all of its files.",
        annotations(
            read_only_hint = false,
            destructive_hint = false,
            idempotent_hint = false,
            open_world_hint = false
        )
    )]
    async fn create_sandbox(
        &self,
        Parameters(create): Parameters<Create>,
    ) -> Result<Json<Sandbox>, ToolError> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        let random = uuid::Uuid::new_v4().as_fields().0;
        let cpu_millis = create.cpu_millis.map(i64::from);
        let memory_bytes = create.memory_mib.map(|mebibytes| i64::from(mebibytes) << 20);
        let ttl = self.client.ceilings(&self.config.namespace).await.ttl(self.config.ttl);
        let ttl = ttl.try_into().map_err(|_| ToolError("The server's TTL is too long.".to_owned()))?;
        let mut request = v1::CreateSandboxRequest {
            namespace: self.config.namespace.clone(),
            name: given(create.name).unwrap_or_else(|| format!("mcp-{random:08x}")),
            envs: create.env,
            resources: cpu_millis.or(memory_bytes).map(|_| v1::Resources { cpu_millis, memory_bytes }),
            labels: [(labels::CREATED_BY.to_owned(), CREATOR.to_owned())].into(),
            mode: v1::Mode::Strong.into(),
            expiry: Some(v1::create_sandbox_request::Expiry::Ttl(ttl)),
            ..Default::default()
        };
        match (given(create.template), given(create.image)) {
            (Some(_), Some(_)) => return Err(ToolError::invalid("image", "cannot be used with `template`")),
            (None, Some(image)) => {
                request.image = image;
                let has_pause = self.client.has_version(versions::PAUSE_ON_ALL_AGENTS).await?;
                let command = if has_pause { PAUSE_COMMAND } else { SLEEP_COMMAND };
                request.command = command.iter().map(|word| (*word).to_owned()).collect();
            }
            (template, None) => {
                let problem =
                    "or `image` is required, because this server has no default. Call list_templates";
                let template = template.or_else(|| self.config.template.clone());
                request.template = template.ok_or_else(|| ToolError::invalid("template", problem))?;
            }
        }
        let requested = self.parse_egress(create.egress_allow, create.egress_deny, create.egress_headers)?;
        // A sandbox from a template inherits its rules.
        if requested != RuleSet::default() || request.template.is_empty() {
            let missing = "The template does not exist. An image gets its egress rules from the server's default \
                           template, so it needs that one. Call list_templates.";
            let limit = match self.load_egress_limit(&request.template).await? {
                None if request.template.is_empty() => self.image_limit.lock().await.clone(),
                limit => limit,
            };
            egress::narrowed(requested, &limit.ok_or_else(|| ToolError(missing.to_owned()))?)?
                .apply_to(&mut request);
        }
        // An operator's credentials could use any template, but the model is confined to one namespace.
        if request.template.contains('/')
            && self.client.find_template(&request.namespace, &request.template).await?.is_none()
        {
            return Err(ToolError::invalid(
                "template",
                "does not exist or is not shared. Call list_templates",
            ));
        }
        (request.template_namespace, request.template) = split_template(&request.template);
        let created = self.client.with_deadline(START_DEADLINE).create(request).await?;
        Ok(Json(created.sandbox.unwrap_or_default().into()))
    }

    #[tool(
        title = "Terminate a sandbox",
        description = "Terminate a sandbox. Its processes are stopped and its files are deleted, which cannot be \
            undone. Read the files that you need first. Do not terminate a sandbox that you did not create unless the \
            user asks for it.",
        annotations(
            read_only_hint = false,
            destructive_hint = true,
            idempotent_hint = true,
            open_world_hint = false
        )
    )]
    async fn terminate_sandbox(
        &self,
        Parameters(terminate): Parameters<Terminate>,
    ) -> Result<Json<Sandbox>, ToolError> {
        let r#ref = Some(self.by_name(&terminate.sandbox)?);
        let terminated =
            self.client.terminate(v1::TerminateSandboxRequest { r#ref, ..Default::default() }).await?;
        Ok(Json(terminated.sandbox.unwrap_or_default().into()))
    }

    #[tool(
        title = "List sandboxes",
        description = "List the sandboxes that you can use, 100 at a time. This includes sandboxes that others created.",
        annotations(read_only_hint = true, open_world_hint = false)
    )]
    async fn list_sandboxes(&self, Parameters(list): Parameters<List>) -> Result<Json<Sandboxes>, ToolError> {
        let request = v1::ListSandboxesRequest {
            namespace: self.config.namespace.clone(),
            page_size: PAGE_SIZE,
            page_token: list.page_token.unwrap_or_default(),
            ..Default::default()
        };
        let v1::ListSandboxesResponse { sandboxes, next_page_token, .. } = self.client.list(request).await?;
        Ok(Json(Sandboxes { sandboxes: sandboxes.into_iter().map(Into::into).collect(), next_page_token }))
    }

    #[tool(
        title = "List templates",
        description = "List the templates that create_sandbox accepts. A template is a prepared environment.",
        annotations(read_only_hint = true, open_world_hint = false)
    )]
    async fn list_templates(&self) -> Result<Json<Templates>, ToolError> {
        let own = &self.config.namespace;
        let templates = self.client.usable_templates(own).await?.into_iter().map(|template| Template {
            name: if template.namespace == *own {
                template.name
            } else {
                format!("{}/{}", template.namespace, template.name)
            },
            image: template.spec.unwrap_or_default().image,
            ready: template.pool.unwrap_or_default().ready,
        });
        Ok(Json(Templates { templates: templates.collect(), default: self.config.template.clone() }))
    }
}
