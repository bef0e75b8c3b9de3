//! Templates and their warm pools.

use axum::http::StatusCode;
use sandkeeper_client::v1;
use serde::{Deserialize, Serialize};

use super::call::Call;
#[cfg(test)]
use super::call::Namespace;
use super::json::spec::SandboxSpec;
use super::json::values::{Time, convert_all, mask};
use super::operation::{Operation, operations};
use crate::error::ApiError;
use crate::request::extract::{IdempotencyKey, Json, Path};

pub(super) fn routes() -> Vec<Operation> {
    operations![
        create_template,
        list_templates,
        get_template,
        update_template,
        delete_template,
        share_template,
        unshare_template
    ]
}

/// A named sandbox specification, with a pool of warm instances.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct Template {
    namespace: String,
    name: String,
    spec: SandboxSpec,
    /// If `spec.image` is a cluster image, the digest that the sandboxes run.
    image_digest: String,
    secret_env_names: Vec<String>,
    /// The values of `spec.envs` are empty, because the caller is a viewer.
    envs_redacted: bool,
    /// All namespaces may use it, as `NAMESPACE/NAME`.
    shared: bool,
    warm_min: u32,
    warm_max: u32,
    pool: WarmPool,
    create_time: Option<Time>,
    revision: u64,
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct WarmPool {
    /// The number of instances that the cluster aims for now.
    target: u32,
    ready: u32,
    starting: u32,
    /// The creates that claimed an instance.
    hits: u64,
    /// The creates that started cold.
    misses: u64,
    /// Why the pool is not being filled.
    problem: String,
    /// The number of consecutive failures to fill it.
    failures: u32,
    /// When the cluster tries again.
    retry_time: Option<Time>,
    /// For a template of virtual machines, the state of its golden memory snapshot: `building` or `ready`.
    memory_snapshot: String,
}

impl From<v1::Template> for Template {
    fn from(wire: v1::Template) -> Self {
        let v1::WarmPoolStatus {
            target,
            ready,
            starting,
            hits,
            misses,
            problem,
            failures,
            retry_time,
            memory_snapshot,
        } = wire.pool.unwrap_or_default();
        Self {
            namespace: wire.namespace,
            name: wire.name,
            spec: wire.spec.unwrap_or_default().into(),
            image_digest: wire.image_digest,
            secret_env_names: wire.secret_env_names,
            envs_redacted: wire.envs_redacted,
            shared: wire.shared,
            warm_min: wire.warm_min,
            warm_max: wire.warm_max,
            pool: WarmPool {
                memory_snapshot,
                target,
                ready,
                starting,
                hits,
                misses,
                problem,
                failures,
                retry_time: Time::from_nanos(retry_time),
            },
            create_time: Time::from_nanos(wire.create_timestamp),
            revision: wire.revision,
        }
    }
}

fn template_ref(call: &Call, name: String) -> v1::TemplateRef {
    v1::TemplateRef { namespace: call.namespace.clone(), name }
}

#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"name": "base", "spec": {"image": "python:3.13", "command": [":pause"]}, "warm_min": 2}))))]
struct NewTemplate {
    /// A DNS label of at most 48 characters.
    name: String,
    /// It must not set `name`, `template`, `mode`, `expire_time`, `volumes`, `wait_for_capacity` or `capacity_timeout`.
    spec: SandboxSpec,
    /// The number of warm instances that is always kept.
    #[serde(default)]
    warm_min: u32,
    /// The most that are kept while claims are frequent. Defaults to `warm_min`.
    #[serde(default)]
    #[cfg_attr(test, schema(maximum = 1000))]
    warm_max: u32,
}

/// Create a template
#[cfg_attr(test, utoipa::path(post, path = "/v1/templates", tag = "templates", params(Namespace, IdempotencyKey),
    responses((status = 201, body = Template))))]
async fn create_template(
    call: Call,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(request): Json<NewTemplate>,
) -> Result<(StatusCode, Json<Template>), ApiError> {
    let NewTemplate { name, spec, warm_min, warm_max } = request;
    let r#ref = Some(template_ref(&call, name));
    let spec = Some(spec.into_wire("spec.")?);
    let request = v1::CreateTemplateRequest { request_id, r#ref, spec, warm_min, warm_max };
    let created = call.client().create_template(request).await?;
    Ok((StatusCode::CREATED, Json(created.template.unwrap_or_default().into())))
}

#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
struct TemplateList {
    templates: Vec<Template>,
    /// The templates that other namespaces share. A create names one as `NAMESPACE/NAME`.
    shared_templates: Vec<Template>,
}

#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, into_params(parameter_in = Query))]
struct ListQuery {
    /// Also put the shared templates of other namespaces into `templates`.
    include_shared: bool,
}

/// List templates
#[cfg_attr(test, utoipa::path(get, path = "/v1/templates", tag = "templates", params(Namespace, ListQuery),
    responses((status = 200, body = TemplateList))))]
async fn list_templates(call: Call<ListQuery>) -> Result<Json<TemplateList>, ApiError> {
    let namespace = call.namespace_filter();
    let request =
        v1::ListTemplatesRequest { namespace: namespace.clone(), include_shared: true, ..Default::default() };
    let mut templates = call.client().list_templates(request).await?.templates;
    let is_own = |template: &v1::Template| namespace.is_empty() || template.namespace == namespace;
    let shared = templates.iter().filter(|template| !is_own(template)).cloned().collect::<Vec<_>>();
    templates.retain(|template| call.query.include_shared || is_own(template));
    Ok(Json(TemplateList { templates: convert_all(templates), shared_templates: convert_all(shared) }))
}

/// Get a template
#[cfg_attr(test, utoipa::path(get, path = "/v1/templates/{template}", tag = "templates", params(Namespace),
    responses((status = 200, body = Template))))]
async fn get_template(call: Call, Path(template): Path<String>) -> Result<Json<Template>, ApiError> {
    let found = call.client().get_template(template_ref(&call, template), v1::ReadOptions::default()).await?;
    Ok(Json(found.template.unwrap_or_default().into()))
}

/// The fields to change. The others keep their values.
#[derive(Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(default, deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"warm_min": 4}))))]
struct TemplateUpdate {
    /// Replaces the whole specification, and the warm instances.
    spec: Option<SandboxSpec>,
    /// With `spec`, the existing secrets to keep.
    keep_secret_envs: Vec<String>,
    warm_min: Option<u32>,
    warm_max: Option<u32>,
    /// Fail with 409 unless the template is still at this revision.
    expected_revision: u64,
}

/// Update a template
#[cfg_attr(test, utoipa::path(patch, path = "/v1/templates/{template}", tag = "templates", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Template))))]
async fn update_template(
    call: Call,
    Path(template): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
    Json(update): Json<TemplateUpdate>,
) -> Result<Json<Template>, ApiError> {
    let TemplateUpdate { spec, keep_secret_envs, warm_min, warm_max, expected_revision } = update;
    let given =
        [("spec", spec.is_some()), ("warm_min", warm_min.is_some()), ("warm_max", warm_max.is_some())];
    let request = v1::UpdateTemplateRequest {
        request_id,
        r#ref: Some(template_ref(&call, template)),
        expected_revision,
        update_mask: Some(mask(&given)?),
        spec: spec.map(|spec| spec.into_wire("spec.")).transpose()?,
        keep_secret_envs,
        warm_min: warm_min.unwrap_or_default(),
        warm_max: warm_max.unwrap_or_default(),
    };
    Ok(Json(call.client().update_template(request).await?.template.unwrap_or_default().into()))
}

/// Share a template with all namespaces
///
/// This needs the role `admin`, and a template without secrets.
#[cfg_attr(test, utoipa::path(post, path = "/v1/templates/{template}/share", tag = "templates", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Template))))]
async fn share_template(
    call: Call,
    Path(template): Path<String>,
    key: IdempotencyKey,
) -> Result<Json<Template>, ApiError> {
    set_shared(&call, template, key, true).await
}

/// Stop sharing a template
///
/// This needs the role `admin`. Sandboxes that were created from it keep running.
#[cfg_attr(test, utoipa::path(post, path = "/v1/templates/{template}/unshare", tag = "templates", params(Namespace, IdempotencyKey),
    responses((status = 200, body = Template))))]
async fn unshare_template(
    call: Call,
    Path(template): Path<String>,
    key: IdempotencyKey,
) -> Result<Json<Template>, ApiError> {
    set_shared(&call, template, key, false).await
}

async fn set_shared(
    call: &Call,
    template: String,
    IdempotencyKey(request_id): IdempotencyKey,
    shared: bool,
) -> Result<Json<Template>, ApiError> {
    let request = v1::ShareTemplateRequest { request_id, r#ref: Some(template_ref(call, template)), shared };
    Ok(Json(call.client().share_template(request).await?.template.unwrap_or_default().into()))
}

/// Delete a template and its warm instances
///
/// Sandboxes that were created from it keep running.
#[cfg_attr(test, utoipa::path(delete, path = "/v1/templates/{template}", tag = "templates", params(Namespace, IdempotencyKey),
    responses((status = 204))))]
async fn delete_template(
    call: Call,
    Path(template): Path<String>,
    IdempotencyKey(request_id): IdempotencyKey,
) -> Result<StatusCode, ApiError> {
    let request = v1::DeleteTemplateRequest { request_id, r#ref: Some(template_ref(&call, template)) };
    call.client().delete_template(request).await?;
    Ok(StatusCode::NO_CONTENT)
}
