//! Builds of images from Dockerfiles.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use axum::http::StatusCode;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::request::extract::{IdempotencyKey, Json, Path, Seconds};
use crate::rest::call::Call;
#[cfg(test)]
use crate::rest::call::Namespace;
use crate::rest::json::options::BuildOptions;
use crate::rest::json::spec::SandboxSpec;
use crate::rest::json::values::{Time, convert_all, enumeration};
use crate::rest::operation::{Operation, operations};

pub(in crate::rest) fn routes() -> Vec<Operation> {
    operations![start_build, list_builds, get_build, read_build_log, cancel_build]
}

enumeration! { BuildStatus { Waiting, Running, Succeeded, Failed } }
enumeration! { BuildLogKind { Step, CachedStep, Output, Warning } }

/// A build of an image. It is kept for 7 days.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Build {
    id: String,
    namespace: String,
    status: Option<BuildStatus>,
    images: Vec<String>,
    templates: Vec<String>,
    labels: BTreeMap<String, String>,
    /// The digest of the image, once the build has succeeded.
    digest: String,
    failure: Option<BuildFailure>,
    /// Why it is waiting.
    reason: String,
    sandbox_id: String,
    agent_id: String,
    create_time: Time,
    finish_time: Option<Time>,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BuildFailure {
    /// Viewers do not get it.
    message: String,
    /// The instruction's line in the Dockerfile, or 0.
    line: u32,
    exit_code: Option<i32>,
}

impl From<v1::Build> for Build {
    fn from(wire: v1::Build) -> Self {
        let failure =
            |v1::BuildFailure { message, line, exit_code }| BuildFailure { message, line, exit_code };
        Self {
            status: BuildStatus::from_wire(wire.status()),
            id: wire.build_id,
            namespace: wire.namespace,
            images: wire.images,
            templates: wire.templates,
            labels: wire.labels,
            digest: wire.digest,
            failure: wire.failure.map(failure),
            reason: wire.reason,
            sandbox_id: wire.sandbox_id,
            agent_id: wire.agent_id,
            create_time: Time(wire.create_time),
            finish_time: Time::from_nanos(wire.finish_time),
        }
    }
}

fn build_ref<Q>(call: &Call<Q>, build_id: String) -> v1::BuildRef {
    v1::BuildRef { namespace: call.namespace.clone(), build_id }
}

/// A build needs a `dockerfile`, and at least one name in `images` or `templates`.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"dockerfile": "FROM python:3.13\nRUN pip install numpy", "images": ["app:1"]}))))]
struct NewBuild {
    /// The text of the Dockerfile.
    dockerfile: String,
    /// The digest of a blob with the build context: a tar archive, which may be compressed with gzip or zstd.
    context: String,
    /// More contexts, for `COPY --from=NAME`.
    named_contexts: BTreeMap<String, String>,
    /// The values of `ARG` instructions.
    args: BTreeMap<String, String>,
    /// The stage to build. Defaults to the last one.
    target: String,
    no_cache: bool,
    options: Option<BuildOptions>,
    /// The texts for `RUN --mount=type=secret`, by id.
    secrets: BTreeMap<String, String>,
    /// Logins for base images, by registry host.
    registries: BTreeMap<String, RegistryLogin>,
    /// The names that the image gets.
    images: Vec<String>,
    /// The templates that are created or updated with the image.
    templates: Vec<String>,
    template_spec: Option<SandboxSpec>,
    /// Without it, an existing template keeps its warm pool.
    warm_min: Option<u32>,
    warm_max: u32,
    /// Where the steps run: `resources`, `pool`, `agent_selector`, `network`, `egress`, `runtime_class`,
    /// `capacity_timeout` and `options`.
    sandbox: Option<SandboxSpec>,
    /// At most 4 hours. Defaults to 1 hour.
    timeout: Option<Seconds>,
    labels: BTreeMap<String, String>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
struct RegistryLogin {
    #[serde(default)]
    username: String,
    /// The password or the token.
    password: String,
    /// Without it, the login is a user name and a password.
    kind: Option<LoginKind>,
}

#[derive(Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
enum LoginKind {
    IdentityToken,
    RegistryToken,
}

/// The build ID for an idempotency key. The cluster starts one build for each ID.
fn id_for(namespace: &str, key: &str) -> String {
    let hash = digest(&SHA256, format!("{namespace}/{key}").as_bytes());
    uuid::Builder::from_custom_bytes(std::array::from_fn(|index| hash.as_ref()[index]))
        .into_uuid()
        .to_string()
}

/// Start a build
///
/// The response does not wait for the build. Read its log to follow it.
#[cfg_attr(test, utoipa::path(post, path = "/v1/builds", tag = "builds", params(Namespace, IdempotencyKey),
    responses((status = 201, body = Build))))]
async fn start_build(
    call: Call,
    IdempotencyKey(key): IdempotencyKey,
    Json(new): Json<NewBuild>,
) -> Result<(StatusCode, Json<Build>), ApiError> {
    // Without a key, the id is left empty, and a new one is generated.
    let id = if key.is_empty() { key } else { id_for(&call.namespace, &key) };
    let login = |(host, RegistryLogin { username, password, kind })| {
        let kind = match kind {
            None => v1::RegistryLoginKind::Unspecified,
            Some(LoginKind::IdentityToken) => v1::RegistryLoginKind::IdentityToken,
            Some(LoginKind::RegistryToken) => v1::RegistryLoginKind::RegistryToken,
        };
        (host, v1::RegistryLogin { username, password, kind: kind.into() })
    };
    let secrets = v1::BuildSecrets {
        files: new.secrets.into_iter().map(|(id, text)| (id, text.into())).collect(),
        registries: new.registries.into_iter().map(login).collect(),
    };
    let request = v1::StartBuildRequest {
        r#ref: Some(build_ref(&call, id)),
        recipe: Some(v1::BuildRecipe {
            dockerfile: new.dockerfile,
            context: new.context,
            named_contexts: new.named_contexts,
            args: new.args,
            target: new.target,
            no_cache_from_line: new.no_cache.into(),
            options: new.options.map(|options| options.0),
        }),
        secrets: Some(secrets).filter(|secrets| *secrets != v1::BuildSecrets::default()),
        images: new.images,
        templates: new.templates,
        template_spec: new.template_spec.map(|spec| spec.into_wire("template_spec.")).transpose()?,
        warm_min: new.warm_min,
        warm_max: new.warm_max,
        sandbox: new.sandbox.map(|spec| spec.into_wire("sandbox.")).transpose()?,
        timeout: new.timeout.map(Into::into),
        labels: new.labels,
    };
    let started = Box::pin(call.client().start_build(request)).await?;
    Ok((StatusCode::CREATED, Json(started.build.unwrap_or_default().into())))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ListQuery {
    /// At most 100, which is the default.
    page_size: u32,
    page_token: String,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BuildPage {
    builds: Vec<Build>,
    /// Empty on the last page.
    next_page_token: String,
}

/// List builds, the newest first
#[cfg_attr(test, utoipa::path(get, path = "/v1/builds", tag = "builds", params(Namespace, ListQuery),
    responses((status = 200, body = BuildPage))))]
async fn list_builds(call: Call<ListQuery>) -> Result<Json<BuildPage>, ApiError> {
    let namespace = call.namespace_filter();
    let ListQuery { page_size, page_token } = call.query;
    let request = v1::ListBuildsRequest { namespace, page_size, page_token, ..Default::default() };
    let page = call.caller.client.list_builds_page(request).await?;
    Ok(Json(BuildPage { builds: convert_all(page.builds), next_page_token: page.next_page_token }))
}

/// Get a build
#[cfg_attr(test, utoipa::path(get, path = "/v1/builds/{build}", tag = "builds", params(Namespace),
    responses((status = 200, body = Build))))]
async fn get_build(call: Call, Path(build): Path<String>) -> Result<Json<Build>, ApiError> {
    let found = call.client().get_build(build_ref(&call, build), v1::ReadOptions::default()).await?;
    Ok(Json(found.build.unwrap_or_default().into()))
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct LogQuery {
    /// The number of entries to skip.
    offset: u64,
    /// Wait up to 2 seconds for an entry, or for the end of the build.
    wait: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BuildLog {
    build: Build,
    entries: Vec<BuildLogEntry>,
    /// The `offset` of the next request.
    next_offset: u64,
    /// The build has finished, and its log has no more entries.
    end: bool,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct BuildLogEntry {
    time: Time,
    /// Null for a message of the builder.
    kind: Option<BuildLogKind>,
    /// The instruction's line in the Dockerfile, or 0.
    line: u32,
    text: String,
}

impl From<v1::BuildLogEntry> for BuildLogEntry {
    fn from(wire: v1::BuildLogEntry) -> Self {
        Self {
            time: Time(wire.time),
            kind: BuildLogKind::from_wire(wire.kind()),
            line: wire.line,
            text: wire.text,
        }
    }
}

/// Read the next part of a build's log
#[cfg_attr(test, utoipa::path(get, path = "/v1/builds/{build}/log", tag = "builds", params(Namespace, LogQuery),
    responses((status = 200, body = BuildLog))))]
async fn read_build_log(call: Call<LogQuery>, Path(build): Path<String>) -> Result<Json<BuildLog>, ApiError> {
    let LogQuery { offset, wait } = call.query;
    let request = v1::ReadBuildLogRequest { r#ref: Some(build_ref(&call, build)), offset, wait };
    let part = call.client().read_build_log(request).await?;
    Ok(Json(BuildLog {
        build: part.build.unwrap_or_default().into(),
        next_offset: offset.saturating_add(part.entries.len() as u64),
        entries: convert_all(part.entries),
        end: part.end,
    }))
}

/// Fail a build, unless it has finished
#[cfg_attr(test, utoipa::path(post, path = "/v1/builds/{build}/cancel", tag = "builds", params(Namespace),
    responses((status = 204))))]
async fn cancel_build(call: Call, Path(build): Path<String>) -> Result<StatusCode, ApiError> {
    call.client().cancel_build(build_ref(&call, build)).await?;
    Ok(StatusCode::NO_CONTENT)
}
