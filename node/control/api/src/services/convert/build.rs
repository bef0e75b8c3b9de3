//! Builds: decoding their requests, encoding them, and pages of them.

use std::net::IpAddr;
use std::sync::Arc;

use prost::Message;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{
    BlobDigest, Build, BuildFailure, BuildInput, BuildProgress, BuilderNeeds, CreateSandbox, Label, Labels,
    NewBuild, Phase, Rejection, RequestId, State, Timestamp, WarmRange,
};
use sandkeeper_vocabulary::nanos::{HOUR, SECOND};
use uuid::Uuid;

use super::durations::nanos_or;
use super::paging::{Page, PageSizes, Paging};
use super::sandbox::create;
use super::{Fields, template};

const PAGE_SIZES: PageSizes = PageSizes { default: 100, max: 100 };
/// The image of a build's sandbox, and of its templates until it has finished.
const NO_IMAGE: &str = "scratch";
const ULIMITS: [&str; 8] = ["core", "cpu", "data", "fsize", "memlock", "nofile", "nproc", "stack"];

/// Names a build.
pub(crate) struct BuildRef {
    pub namespace: Label,
    pub id: Uuid,
}

pub(crate) fn build_ref(wire: Option<v1::BuildRef>) -> Result<BuildRef, Rejection> {
    let mut fields = Fields::default();
    let wire = wire.unwrap_or_default();
    let namespace = fields.label_or_default("ref.namespace", &wire.namespace);
    let id = wire.build_id.parse();
    fields.require(id.is_ok(), "ref.build_id", "must be a UUID");
    fields.done().map(|()| BuildRef { namespace, id: id.unwrap_or_default() })
}

/// A decoded `StartBuildRequest`.
pub(crate) struct BuildStart {
    pub namespace: Label,
    pub build: Box<NewBuild>,
}

/// Decodes a start whose template's secrets are sealed. The caller adds the request's blob and the build's secrets.
pub(crate) fn start(wire: &v1::StartBuildRequest) -> Result<BuildStart, Rejection> {
    let mut wanted = wire.r#ref.clone().unwrap_or_default();
    if wanted.build_id.is_empty() {
        wanted.build_id = Uuid::new_v4().to_string();
    }
    let BuildRef { namespace, id } = build_ref(Some(wanted))?;
    let mut fields = Fields::default();
    fields.size(wire);
    let empty = v1::BuildRecipe::default();
    let labels = Labels::from(wire.labels.clone());
    let recipe = wire.recipe.as_ref().unwrap_or(&empty);
    fields.require(!recipe.dockerfile.is_empty(), "recipe.dockerfile", "must be set");
    for (field, unit, found, most) in [
        ("recipe.dockerfile", "bytes", recipe.dockerfile.len(), 512 * 1024),
        ("recipe.named_contexts", "contexts", recipe.named_contexts.len(), 256),
        ("secrets", "bytes", wire.secrets.as_ref().map_or(0, Message::encoded_len), 64 * 1024),
        ("images", "names", wire.images.len(), 16),
        ("templates", "names", wire.templates.len(), 16),
        ("labels", "bytes", wire.labels.iter().map(|(key, value)| key.len() + value.len()).sum(), 4 * 1024),
    ] {
        fields.require(found <= most, field, format!("must have at most {most} {unit}, has {found}"));
    }
    fields.require(
        wire.images.len() + wire.templates.len() > 0,
        "images",
        "must have a name, unless templates has one",
    );
    let mut input = BuildInput::default();
    input.contexts.extend(fields.optional::<BlobDigest>("recipe.context", &recipe.context));
    input.contexts.extend(
        recipe
            .named_contexts
            .values()
            .filter_map(|digest| fields.parsed::<BlobDigest>("recipe.named_contexts", digest)),
    );
    input.timeout = nanos_or(wire.timeout, HOUR);
    fields.require(
        (SECOND..=4 * HOUR).contains(&input.timeout),
        "timeout",
        "must be from 1 second to 4 hours",
    );
    input.warm =
        wire.warm_min.map(|min| WarmRange { min, max: if wire.warm_max == 0 { min } else { wire.warm_max } });
    fields.require(input.warm.is_some() || wire.warm_max == 0, "warm_max", "requires warm_min");
    if wire.templates.is_empty() {
        fields.require(
            wire.template_spec.is_none() && input.warm.is_none(),
            "templates",
            "must be set for template_spec and warm_min",
        );
    } else {
        let spec = v1::CreateSandboxRequest {
            image: NO_IMAGE.to_owned(),
            ..wire.template_spec.clone().unwrap_or_default()
        };
        let mut own = Fields::default();
        input.template = Some(template::spec(&mut own, Some(spec)));
        fields.merge("template_", own);
    }
    let mut sandbox = sandbox(&mut fields, wire.sandbox.clone().unwrap_or_default(), id);
    for login in wire.secrets.iter().flat_map(|secrets| secrets.registries.values()) {
        let _: Option<v1::RegistryLoginKind> = fields.enum_value("secrets.registries.kind", login.kind);
    }
    if wire.has_options() {
        let needs = builder_needs(&mut fields, &recipe.options.clone().unwrap_or_default());
        Arc::make_mut(&mut sandbox.spec.template).options.get_or_insert_default().builder = Some(needs);
    }
    let new = NewBuild {
        id,
        sandbox,
        request: BlobDigest::default(),
        images: wire.images.iter().filter_map(|name| fields.parsed("images", name)).collect(),
        templates: wire.templates.iter().filter_map(|name| fields.parsed("templates", name)).collect(),
        labels,
        input,
    };
    fields.done().map(|()| BuildStart { namespace, build: Box::new(new) })
}

/// Checks the options of a build, and returns what they need of its agent.
fn builder_needs(fields: &mut Fields, options: &v1::BuildOptions) -> BuilderNeeds {
    let _: Option<v1::LayerCompression> =
        fields.enum_value("recipe.options.compression", options.compression);
    let is_host = |name: &str| {
        (1..=253).contains(&name.len())
            && name.chars().all(|c| c.is_ascii_alphanumeric() || ".-_".contains(c))
    };
    let is_entry = |entry: &String| {
        entry
            .split_once('=')
            .is_some_and(|(name, address)| is_host(name) && address.parse::<IpAddr>().is_ok())
    };
    fields.require(
        options.extra_hosts.iter().all(is_entry),
        "recipe.options.extra_hosts",
        "must each be HOST=ADDRESS, with a host name and an IP address",
    );
    fields.require(
        options.ulimits.keys().all(|name| ULIMITS.contains(&name.as_str())),
        "recipe.options.ulimits",
        format!("may have only the limits {}", ULIMITS.join(", ")),
    );
    fields.require(
        options.ulimits.values().all(|limit| limit.soft <= limit.hard),
        "recipe.options.ulimits",
        "must have no soft limit above its hard limit",
    );
    fields.require(
        options.named_images.len() <= 256,
        "recipe.options.named_images",
        "must have at most 256 images",
    );
    match options.architecture.as_str() {
        "amd64" => BuilderNeeds::Amd64,
        "arm64" => BuilderNeeds::Arm64,
        other => {
            fields.require(other.is_empty(), "recipe.options.architecture", "must be amd64 or arm64");
            BuilderNeeds::Options
        }
    }
}

fn sandbox(fields: &mut Fields, mut wire: v1::CreateSandboxRequest, id: Uuid) -> CreateSandbox {
    use std::mem::take;
    let allowed = v1::CreateSandboxRequest {
        name: "build".to_owned(),
        image: NO_IMAGE.to_owned(),
        wait_for_capacity: true,
        resources: wire.resources.take(),
        pool_ref: take(&mut wire.pool_ref),
        agent_selector: take(&mut wire.agent_selector),
        network: take(&mut wire.network),
        egress: wire.egress.take(),
        runtime_class: take(&mut wire.runtime_class),
        capacity_timeout: wire.capacity_timeout.take(),
        options: wire.options.take(),
        ..v1::CreateSandboxRequest::default()
    };
    // The allowed fields are now cleared, so whatever still has a value is not allowed.
    wire.wait_for_capacity = false;
    let rule = "may set only resources, pool_ref, agent_selector, network, egress, runtime_class, capacity_timeout and options";
    fields.require(wire.encoded_len() == 0, "sandbox", rule);
    let mut own = Fields::default();
    let create = create::decode(&mut own, allowed, RequestId::Uuid(id));
    own.require(
        !create.spec.template.options().always_pulls(),
        "options.always_pull",
        "does not apply to a build; set recipe.options.pull",
    );
    let shows_limits = create.spec.template.options().shows_limits();
    own.require(!shows_limits, "options.show_limits", "cannot be set for a build");
    own.require(create.wait <= Some(HOUR), "capacity_timeout", "must be at most 1 hour");
    fields.merge("sandbox.", own);
    create
}

pub(crate) fn failure(wire: v1::BuildFailure) -> BuildFailure {
    let mut failure = BuildFailure::new(wire.message);
    failure.line = wire.line;
    failure.exit_code = wire.exit_code;
    failure
}

pub(crate) fn build(state: &State, namespace: &Label, build: &Build) -> v1::Build {
    let sandbox = state.sandbox(&build.sandbox).map(|sandbox| &sandbox.status);
    let waiting = sandbox.filter(|status| status.phase == Phase::Pending && build.input().is_some());
    let image = build.result().map(|result| result.image.as_ref());
    let agent = build
        .result()
        .map_or(sandbox.and_then(|status| status.agent.as_ref()), |result| result.agent.as_ref());
    let status = match image {
        // A build is complete only when its templates have no warm instance with the old image.
        Some(Ok(_)) if state.is_rolling_out_build(namespace, build) => v1::BuildStatus::Running,
        Some(Ok(_)) => v1::BuildStatus::Succeeded,
        Some(Err(_)) => v1::BuildStatus::Failed,
        None if waiting.is_some() => v1::BuildStatus::Waiting,
        None => v1::BuildStatus::Running,
    };
    v1::Build {
        namespace: namespace.to_string(),
        build_id: build.id.to_string(),
        status: status.into(),
        images: build.images.iter().map(ToString::to_string).collect(),
        templates: build.templates.iter().map(ToString::to_string).collect(),
        labels: (&build.labels).into(),
        digest: image.and_then(Result::ok).map_or_default(ToString::to_string),
        failure: image.and_then(Result::err).map(|failure| v1::BuildFailure {
            message: failure.message.clone(),
            line: failure.line,
            exit_code: failure.exit_code,
        }),
        reason: waiting.map_or_default(|status| status.reason.clone()),
        sandbox_id: build.sandbox.to_string(),
        agent_id: agent.map_or_default(ToString::to_string),
        create_time: build.created.0,
        finish_time: if let BuildProgress::Finished(time, _) = build.progress { time.0 } else { 0 },
        request: build.request.to_string(),
    }
}

/// A decoded `ListBuildsRequest`. A position is a create time, which is unique.
pub(crate) struct BuildQuery {
    paging: Paging<i64>,
    labels: Labels,
}

impl BuildQuery {
    pub(crate) fn decode(wire: &v1::ListBuildsRequest) -> Result<Self, Rejection> {
        let mut fields = Fields::default();
        let size = PAGE_SIZES.choose(&mut fields, wire.page_size);
        let paging =
            Paging::decode(&mut fields, &wire.namespace, size, &wire.page_token, |token| token.parse().ok());
        fields.done().map(|()| Self { paging, labels: wire.labels.clone().into() })
    }

    pub(crate) fn page(&self, state: &State) -> Page<v1::Build> {
        let Self { paging, labels } = self;
        let namespaces = state.catalog_namespaces().filter(|namespace| paging.includes(namespace));
        let earlier = state.builds_before(namespaces, Timestamp(paging.after.unwrap_or(i64::MAX)));
        let page = paging.scan(
            earlier,
            |(_, found)| found.labels.includes(labels),
            |(_, last)| last.created.0.to_string(),
        );
        page.map(|(namespace, found)| build(state, namespace, found))
    }
}
