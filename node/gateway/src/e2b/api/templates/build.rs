//! Starts a build from its steps. They arrive in a second request, after the [`Order`] with the name, tags and size.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::http::StatusCode;
use sandkeeper_client::v1::probe::Check;
use sandkeeper_client::{Reason, v1};
use sandkeeper_templates::builtin::provision::{self, HELPER, with_workload};
use sandkeeper_vocabulary::labels::{BUILD_NOTES, TEMPLATE_DEFAULTS};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::dockerfile::{Defaults, Dockerfile, Layout, Step};
use super::order::Order;
use super::{defaults, files};
use crate::e2b::api::catalog;
use crate::e2b::api::label::{self, Label};
use crate::e2b::api::sandbox;
use crate::e2b::api::template_name::TemplateName;
use crate::e2b::api::unsupported::{self, OtherOptions};
use crate::error::ApiError;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path};

const DEFAULTS: Label<Defaults> = Label::json(TEMPLATE_DEFAULTS);
const NOTES: Label<Notes> = Label::json(BUILD_NOTES);
/// The SDKs' default image.
const BASE_IMAGE: &str = "e2bdev/base";
/// E2B's ready command for a start command that has none.
const DEFAULT_READY: &str = "sleep 20";
const READY_TIMEOUT: Duration = Duration::from_mins(10);
const READY_PERIOD: Duration = Duration::from_millis(200);
/// The cluster's default for a build under a memory quota. A larger template is built with its own memory.
const BUILD_MEMORY_BYTES: i64 = 2 << 30;
const MAX_STEPS: usize = 1000;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Definition {
    from_image: Option<String>,
    from_template: Option<String>,
    from_image_registry: Option<Registry>,
    force: Option<bool>,
    #[serde(default)]
    steps: Vec<Step>,
    start_cmd: Option<String>,
    ready_cmd: Option<String>,
    #[serde(flatten)]
    other: OtherOptions,
}

#[derive(Deserialize)]
#[serde(tag = "type", rename_all = "lowercase", rename_all_fields = "camelCase")]
enum Registry {
    #[serde(rename = "registry")]
    Password {
        username: String,
        password: String,
    },
    Gcp {
        service_account_json: String,
    },
    Aws {},
}

impl Registry {
    fn secrets(self, image: &str) -> Result<v1::BuildSecrets, ApiError> {
        let (username, password) = match self {
            Self::Password { username, password } => (username, password),
            Self::Gcp { service_account_json } => ("_json_key".to_owned(), service_account_json),
            Self::Aws {} => {
                let advice =
                    "use from_image with the user AWS and the output of `aws ecr get-login-password`";
                return Err(unsupported::option("fromImageRegistry of type aws", advice));
            }
        };
        let host = image.split_once('/').map(|(first, _)| first);
        let host =
            host.filter(|host| host.contains(['.', ':']) || *host == "localhost").unwrap_or("docker.io");
        let registries = BTreeMap::from([(
            host.to_owned(),
            v1::RegistryLogin { username, password, ..Default::default() },
        )]);
        Ok(v1::BuildSecrets { registries, ..Default::default() })
    }
}

/// What any gateway needs to describe a build.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Notes {
    pub order: Order,
    pub layout: Layout,
}

impl Notes {
    pub(super) fn from_build(build: &v1::Build) -> Self {
        NOTES.get(&build.labels).unwrap_or_default()
    }
}

pub(super) async fn start(
    caller: Caller,
    Path((id, build_id)): Path<(String, Uuid)>,
    Json(definition): Json<Definition>,
) -> Result<StatusCode, ApiError> {
    definition.other.reject()?;
    let order = Order::read(&caller, build_id).await?;
    if order.name != id {
        return Err(ApiError::invalid("templateID", format_args!("the build belongs to {}", order.name)));
    }
    let base = base(&caller, &definition).await?;
    let mut file = translate(&caller, &definition, &base).await?;
    let commands = Commands::new(&definition, &base);
    let secrets = definition.from_image_registry.map(|registry| registry.secrets(&base.image)).transpose()?;

    // A rebuild keeps the settings and the pool that an operator may have changed since.
    let mut warm_min = None;
    let settings = if let Some(previous_settings) = Box::pin(previous_settings(&caller, &order)).await? {
        provision::with_nesting_of(&base, previous_settings)
    } else {
        let rules = Box::pin(caller.client.sandbox_rules(caller.namespace())).await?;
        warm_min = defaults::warm_min(&base, &rules);
        defaults::apply(base, rules)
    };
    let mut spec = with_workload(settings, provision::spec());
    if let Some(commands) = commands {
        file.verify(&commands.start, &commands.ready);
        commands.apply(&file.defaults, &mut spec);
    }
    spec.resources = order.resources();
    let mut labels = catalog::name_labels(&order.name);
    spec.labels.extend(labels.clone());
    label::TEMPLATE_TAGS.set(&mut spec.labels, order.tags.clone());
    label::TEMPLATE_BUILD.set(&mut spec.labels, build_id.to_string());
    DEFAULTS.set(&mut spec.labels, file.defaults);
    let templates = order.names().iter().map(TemplateName::template).collect();
    NOTES.set(&mut labels, Notes { order, layout: file.layout });
    let request = v1::StartBuildRequest {
        r#ref: Some(catalog::build_ref(&caller, &build_id.to_string())),
        recipe: Some(file.recipe),
        secrets,
        templates,
        template_spec: Some(spec),
        warm_min,
        labels,
        ..Default::default()
    };
    Box::pin(submit(&caller, request)).await?;
    Ok(StatusCode::ACCEPTED)
}

/// The specification of the template that the build starts from, or a new one with its image.
async fn base(caller: &Caller, definition: &Definition) -> Result<v1::CreateSandboxRequest, ApiError> {
    let image = match (
        non_empty(definition.from_image.as_deref()),
        non_empty(definition.from_template.as_deref()),
    ) {
        (Some(_), Some(_)) => return Err(ApiError::invalid("fromTemplate", "conflicts with fromImage")),
        (None, Some(template)) => {
            let spec = match catalog::shared(caller, template).await? {
                Some(shared) if shared.template.image_digest.is_empty() => shared.spec(),
                Some(_) => {
                    let problem =
                        "has a cluster image of another namespace, which a build cannot read; use fromImage";
                    return Err(ApiError::invalid("fromTemplate", problem));
                }
                None => catalog::spec(caller, &TemplateName::parse("fromTemplate", template)?).await?,
            };
            if spec.image.is_empty() {
                return Err(ApiError::invalid("fromTemplate", format_args!("{template} has no image")));
            }
            return Ok(v1::CreateSandboxRequest { allow_setuid: true, ..spec });
        }
        (image, None) => image.unwrap_or(BASE_IMAGE),
    };
    let mut installed = None;
    if image.trim_end_matches(":latest") == BASE_IMAGE {
        // A `base` that an SDK has built would grow with each of its own rebuilds.
        let found = catalog::find(caller, &TemplateName { name: "base".to_owned(), tag: None }).await?;
        installed = found.filter(|base| base.build_id.is_none()).map(|base| base.spec().image);
    }
    let image = non_empty(installed.as_deref()).unwrap_or(image).to_owned();
    Ok(v1::CreateSandboxRequest { image, ..provision::spec() })
}

fn non_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

async fn translate(
    caller: &Caller,
    definition: &Definition,
    base: &v1::CreateSandboxRequest,
) -> Result<Dockerfile, ApiError> {
    if definition.steps.len() > MAX_STEPS {
        return Err(ApiError::invalid("steps", format_args!("must have at most {MAX_STEPS} entries")));
    }
    let aliases = definition
        .steps
        .iter()
        .map(|step| non_empty(step.files_hash.as_deref()).map(files::alias).transpose());
    let aliases = aliases.collect::<Result<Vec<_>, _>>()?;
    let blobs = files::keep(caller, aliases.iter().flatten().cloned().collect()).await?;
    let defaults = DEFAULTS.get(&base.labels).unwrap_or_default();
    let mut file = Dockerfile::new(&base.image, defaults, definition.force == Some(true))?;
    for (step, alias) in definition.steps.iter().zip(aliases) {
        let digest = alias.and_then(|alias| blobs.get(&alias)).map(|blob| blob.digest.as_str());
        file.add(step, digest)?;
    }
    Ok(file)
}

/// The settings of the templates that the build replaces, such as their disks and egress rules. They must agree, because
/// a build gives all of its templates one specification.
async fn previous_settings(
    caller: &Caller,
    order: &Order,
) -> Result<Option<v1::CreateSandboxRequest>, ApiError> {
    let mut first = None;
    for name in order.names() {
        let Some(tagged) = catalog::find(caller, &name).await? else { continue };
        // This resets the fields that a build decides, so that only the settings are compared.
        let mut settings = with_workload(tagged.spec(), provision::spec());
        // `sudo` needs this. Only a template that was already built through this API keeps its own choice.
        settings.allow_setuid |= tagged.build_id.is_none();
        // This exact timeout comes from an earlier build, so it does not count as a setting.
        settings.start_timeout.take_if(|timeout| Duration::try_from(*timeout).ok() == Some(READY_TIMEOUT));
        let (other, expected) = first.get_or_insert_with(|| (name.clone(), settings.clone()));
        if *expected != settings {
            return Err(sandbox::conflict(format!(
                "the templates of {other} and {name} have different settings; build one tag, and then assign the other"
            )));
        }
    }
    Ok(first.map(|(_, settings)| settings))
}

/// Starts the build where the template's sandboxes run. If those agents cannot build, the default pool does.
async fn submit(caller: &Caller, mut request: v1::StartBuildRequest) -> Result<(), ApiError> {
    let v1::CreateSandboxRequest { pool_ref, agent_selector, runtime_class, resources, .. } =
        request.template_spec.clone().unwrap_or_default();
    let memory = resources.and_then(|size| size.memory_bytes).filter(|bytes| *bytes > BUILD_MEMORY_BYTES);
    let resources = memory.map(|bytes| v1::Resources { cpu_millis: None, memory_bytes: Some(bytes) });
    request.sandbox = Some(v1::CreateSandboxRequest {
        pool_ref,
        agent_selector,
        runtime_class,
        resources,
        ..Default::default()
    });
    let started = Box::pin(caller.client.start_build(request.clone())).await;
    if catalog::unless(Reason::NoCapacity, started)?.is_none() {
        request.sandbox = Some(v1::CreateSandboxRequest { resources, ..Default::default() });
        Box::pin(caller.client.start_build(request)).await?;
    }
    Ok(())
}

/// The start and ready commands.
struct Commands {
    start: String,
    ready: String,
}

impl Commands {
    /// Each defaults to that of the base template. `None` if there is neither.
    fn new(definition: &Definition, base: &v1::CreateSandboxRequest) -> Option<Self> {
        let choose = |own: Option<&str>, inherited: &[String]| match (non_empty(own), inherited) {
            // `Self::apply` has wrapped the base's command in a call of the helper script.
            (None, [program, .., command]) if program == HELPER => Some(command.clone()),
            (own, _) => own.map(str::to_owned),
        };
        let probe = match base.readiness.as_ref().and_then(|probe| probe.check.as_ref()) {
            Some(Check::Command(check)) => check.command.as_slice(),
            _ => &[],
        };
        let start = choose(definition.start_cmd.as_deref(), &[base.command.as_slice(), &base.args].concat());
        let ready = choose(definition.ready_cmd.as_deref(), probe);
        (start.is_some() || ready.is_some()).then(|| Self {
            start: start.unwrap_or_else(|| "true".to_owned()),
            ready: ready.unwrap_or_else(|| DEFAULT_READY.to_owned()),
        })
    }

    fn apply(&self, defaults: &Defaults, spec: &mut v1::CreateSandboxRequest) {
        let helper = |action: &str, command: &str| {
            [HELPER, action, defaults.directory(), command].map(str::to_owned).to_vec()
        };
        spec.command = helper("start", &self.start);
        spec.start_timeout = spec.start_timeout.or(READY_TIMEOUT.try_into().ok());
        spec.readiness = Some(v1::Probe {
            check: Some(Check::Command(v1::CommandCheck { command: helper("ready", &self.ready) })),
            period: READY_PERIOD.try_into().ok(),
            timeout: READY_TIMEOUT.try_into().ok(),
            ..Default::default()
        });
    }
}
