//! Assigns, lists and deletes tags. Deleting a name deletes all of its tags.

use axum::extract::State;
use axum::http::StatusCode;
use sandkeeper_client::{ClientError, Code, Reason, v1};
use sandkeeper_templates::builtin::provision::with_workload;
use serde::Deserialize;
use serde_json::{Value, json};

use super::list;
use crate::e2b::api::catalog::{self, Tagged};
use crate::e2b::api::creation::to_completion;
use crate::e2b::api::template_name::{TemplateName, parse_tags};
use crate::e2b::api::{label, sandbox, snapshots, unsupported};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;
use crate::request::extract::{Created, Json, Path};

#[derive(Deserialize)]
pub(super) struct Assignment {
    target: String,
    tags: Vec<String>,
}

pub(super) async fn assign(
    caller: Caller,
    Json(request): Json<Assignment>,
) -> Result<Created<Value>, ApiError> {
    let target = TemplateName::parse("target", &request.target)?;
    let tags = parse_tags(&request.tags)?;
    catalog::require_own(&caller, &request.target).await?;
    let mut spec = catalog::spec(&caller, &target).await?;
    let Some(build_id) = label::TEMPLATE_BUILD.get(&spec.labels) else {
        let problem =
            format!("{target} was not built through E2B's API; build a template from it, and tag that");
        return Err(ApiError::invalid("target", problem));
    };
    label::TEMPLATE.set(&mut spec.labels, target.name.clone());
    for tag in &tags {
        label::TEMPLATE_TAGS.set(&mut spec.labels, vec![tag.clone()]);
        Box::pin(put(&caller, &TemplateName::tagged(&target.name, tag), &spec)).await?;
    }
    Ok(Created(json!({ "buildID": build_id, "tags": tags })))
}

/// Creates the template of a tag, or gives it the workload of `spec`. It keeps its pool and its other settings.
async fn put(
    caller: &Caller,
    name: &TemplateName,
    spec: &v1::CreateSandboxRequest,
) -> Result<(), ClientError> {
    let target = catalog::template_ref(caller, &name.template());
    let create = v1::CreateTemplateRequest {
        r#ref: Some(target.clone()),
        spec: Some(spec.clone()),
        ..Default::default()
    };
    match caller.client.create_template(create).await {
        Err(error) if error.code() == Some(Code::AlreadyExists) => {}
        created => return created.map(drop),
    }
    let old = caller.client.get_template(target.clone(), v1::ReadOptions::default()).await?;
    let old = old.template.unwrap_or_default();
    let update = v1::UpdateTemplateRequest {
        r#ref: Some(target),
        update_mask: Some(prost_types::FieldMask { paths: vec!["spec".to_owned()] }),
        spec: Some(with_workload(old.spec.unwrap_or_default(), spec.clone())),
        keep_secret_envs: old.secret_env_names,
        ..Default::default()
    };
    caller.client.update_template(update).await.map(drop)
}

pub(super) async fn list(caller: Caller, Path(id): Path<String>) -> Result<Json<Vec<Value>>, ApiError> {
    let describe = |tagged: &Tagged| {
        let created = sandbox::timestamp(tagged.template.create_timestamp).to_string();
        json!({ "tag": tagged.name.tag(), "buildID": list::build_id(tagged), "createdAt": created })
    };
    Ok(Json(list::existing_tags(&caller, &id).await?.iter().map(describe).collect()))
}

#[derive(Deserialize)]
pub(super) struct Removal {
    name: String,
    tags: Vec<String>,
}

pub(super) async fn delete(
    State(gateway): State<Gateway>,
    caller: Caller,
    Json(request): Json<Removal>,
) -> Result<StatusCode, ApiError> {
    let names = parse_tags(&request.tags)?;
    catalog::require_own(&caller, &request.name).await?;
    let mut tags = list::existing_tags(&caller, &request.name).await?;
    tags.retain(|tagged| names.iter().any(|name| name == tagged.name.tag()));
    to_completion(&gateway, remove(caller, tags)).await
}

/// Deletes a snapshot, a name with all of its tags, or only the tag of `NAME:TAG`.
pub(super) async fn delete_all(
    State(gateway): State<Gateway>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    if snapshots::delete(&caller, &id).await? {
        return Ok(StatusCode::NO_CONTENT);
    }
    catalog::require_own(&caller, &id).await?;
    let mut tags = Vec::new();
    if let Ok(name) = TemplateName::parse("templateID", &id) {
        tags = catalog::tags(&caller, &name.name).await?;
        tags.retain(|tagged| name.tag.as_ref().is_none_or(|tag| tag == tagged.name.tag()));
    }
    if tags.is_empty() {
        let message = format!("there is no snapshot or template {id:?}");
        return Err(ApiError::new(Reason::SnapshotNotFound, message));
    }
    to_completion(&gateway, remove(caller, tags)).await
}

async fn remove(caller: Caller, tags: Vec<Tagged>) -> Result<StatusCode, ApiError> {
    // The SDKs delete snapshots through the same route, and could not bring such a template back.
    if let Some(Tagged { name, .. }) = tags.iter().find(|tagged| tagged.build_id.is_none()) {
        return Err(unsupported::not_implemented(&format!(
            "{name} is a template that was not built through E2B's API; use `sandkeeper template delete {name}`"
        )));
    }
    for tagged in tags {
        let target = catalog::template_ref(&caller, &tagged.template.name);
        let request = v1::DeleteTemplateRequest { r#ref: Some(target), ..Default::default() };
        catalog::unless(Reason::TemplateNotFound, caller.client.delete_template(request).await)?;
    }
    Ok(StatusCode::NO_CONTENT)
}
