//! Describes and lists templates and their builds.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::Response;
use sandkeeper_client::v1;
use serde::Deserialize;
use serde_json::{Value, json};
use uuid::Uuid;

use super::build::Notes;
use super::status;
use crate::e2b::api::catalog::{self, Tagged};
use crate::e2b::api::sandbox::{self, ENVD_VERSION, MIB};
use crate::e2b::api::template_name::TemplateName;
use crate::e2b::api::{paging, snapshots};
use crate::error::ApiError;
use crate::request::auth::Caller;
use crate::request::extract::{Json, Path, Query};

/// The cluster's limit for a page of builds.
const MAX_BUILDS: usize = 100;

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Filter {
    limit: Option<usize>,
    next_token: String,
    /// These two select builds. Their values are separated by commas.
    statuses: String,
    tags: String,
}

pub(super) async fn alias(caller: Caller, Path(alias): Path<String>) -> Result<Json<Value>, ApiError> {
    if let Some(shared) = catalog::shared(&caller, &alias).await? {
        return Ok(Json(json!({ "templateID": shared.name.name, "public": true })));
    }
    let short = snapshots::without_default_tag(&alias);
    let id = if catalog::exists(&caller, &alias).await? {
        TemplateName::parse("alias", &alias)?.name
    } else if snapshots::with_id(&caller, short).await?.is_empty() {
        return Err(catalog::missing(&caller, short));
    } else {
        short.to_owned()
    };
    Ok(Json(json!({ "templateID": id, "public": false })))
}

pub(super) async fn all(caller: Caller) -> Result<Json<Vec<Value>>, ApiError> {
    Ok(Json(by_name(&caller).await?.values().map(|tags| describe(tags)).collect()))
}

/// A page token is the first name of its page.
pub(super) async fn page(caller: Caller, Query(filter): Query<Filter>) -> Result<Response, ApiError> {
    let limit = paging::limit(filter.limit)?;
    let rest = by_name(&caller).await?.split_off(&filter.next_token);
    let templates = rest.values().take(limit).map(|tags| describe(tags));
    Ok(paging::respond(templates.collect(), rest.keys().nth(limit).cloned()))
}

async fn by_name(caller: &Caller) -> Result<BTreeMap<String, Vec<Tagged>>, ApiError> {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for tagged in catalog::usable(caller).await? {
        names.entry(tagged.name.name.clone()).or_default().push(tagged);
    }
    Ok(names)
}

/// The tags of a name. There is at least one.
pub(super) async fn existing_tags(caller: &Caller, id: &str) -> Result<Vec<Tagged>, ApiError> {
    let mut tags = catalog::shared_tags(caller, id).await?;
    if tags.is_empty() {
        tags = catalog::tags(caller, &TemplateName::parse("templateID", id)?.name).await?;
    }
    if tags.is_empty() { Err(catalog::missing(caller, id)) } else { Ok(tags) }
}

pub(super) async fn get(caller: Caller, Path(id): Path<String>) -> Result<Json<Value>, ApiError> {
    let tags = existing_tags(&caller, &id).await?;
    let builds = fill_page(&caller, builds_of(&caller, &tags[0].name.name)).await?.builds;
    let mut template = describe(&tags);
    template["builds"] = builds.iter().map(|build| describe_build(build, &tags)).collect();
    if let Some(latest) = builds.first() {
        template["buildCount"] = builds.len().into();
        template["updatedAt"] = time(latest.create_time.max(latest.finish_time));
    }
    if let Some(default) = tags.iter().find(|tagged| tagged.name.has_default_tag()) {
        let recorded = builds.iter().find(|build| default.build_id.as_ref() == Some(&build.build_id));
        template["defaultBuild"] =
            recorded.map_or_else(|| current_build(default), |build| describe_build(build, &tags));
        if let Some(latest) = builds.iter().find(|build| build.templates.contains(&default.template.name)) {
            template["buildStatus"] = status::name(latest).into();
        }
    }
    Ok(Json(template))
}

/// The filters apply within each page, which may therefore be short.
pub(super) async fn builds(
    caller: Caller,
    Path(id): Path<String>,
    Query(filter): Query<Filter>,
) -> Result<Response, ApiError> {
    // Builds are not shared.
    if !catalog::shared_tags(&caller, &id).await?.is_empty() {
        return Ok(paging::respond(Vec::<Value>::new(), None));
    }
    let name = TemplateName::parse("templateID", &id)?.name;
    let tags = catalog::tags(&caller, &name).await?;
    let page_size = paging::limit(filter.limit)?.min(MAX_BUILDS) as u32;
    let request =
        v1::ListBuildsRequest { page_size, page_token: filter.next_token, ..builds_of(&caller, &name) };
    let page = fill_page(&caller, request).await?;
    if tags.is_empty() && page.builds.is_empty() {
        return Err(catalog::missing(&caller, &id));
    }
    let selects = |wanted: &str, values: &[&str]| {
        wanted.is_empty() || wanted.split(',').any(|one| values.contains(&one))
    };
    let builds = page.builds.iter().filter(|build| {
        selects(&filter.statuses, &[status::name(build)]) && selects(&filter.tags, &tags_of(build, &tags))
    });
    let builds = builds.map(|build| describe_build(build, &tags)).collect();
    Ok(paging::respond(builds, Some(page.next_page_token).filter(|token| !token.is_empty())))
}

/// Reads one page of builds. A node ends a page early after many builds of other templates, and this continues it.
async fn fill_page(
    caller: &Caller,
    mut request: v1::ListBuildsRequest,
) -> Result<v1::ListBuildsResponse, ApiError> {
    let size = if request.page_size == 0 { MAX_BUILDS } else { request.page_size as usize };
    let mut page = caller.client.list_builds_page(request.clone()).await?;
    while page.builds.len() < size && !page.next_page_token.is_empty() {
        request.page_size = (size - page.builds.len()) as u32;
        request.page_token = page.next_page_token;
        let rest = caller.client.list_builds_page(request.clone()).await?;
        page.builds.extend(rest.builds);
        page.next_page_token = rest.next_page_token;
    }
    Ok(page)
}

fn builds_of(caller: &Caller, name: &str) -> v1::ListBuildsRequest {
    v1::ListBuildsRequest {
        namespace: caller.namespace().to_owned(),
        labels: catalog::name_labels(name),
        ..Default::default()
    }
}

fn tags_of<'a>(build: &v1::Build, tags: &'a [Tagged]) -> Vec<&'a str> {
    let own = tags.iter().filter(|tagged| tagged.build_id.as_ref() == Some(&build.build_id));
    own.map(|tagged| tagged.name.tag()).collect()
}

/// The SDKs require a UUID, also for a template that has no build.
pub(super) fn build_id(tagged: &Tagged) -> String {
    tagged.build_id.clone().unwrap_or_else(|| Uuid::nil().to_string())
}

/// Describes a name by its default tag, or else by the one that changed last.
fn describe(tags: &[Tagged]) -> Value {
    let Some(main) =
        tags.iter().max_by_key(|tagged| (tagged.name.has_default_tag(), tagged.template.revision))
    else {
        return Value::Null;
    };
    let name = &main.name.name;
    let build = current_build(main);
    let created = || tags.iter().map(|tagged| tagged.template.create_timestamp);
    let pools = tags.iter().filter_map(|tagged| tagged.template.pool.as_ref());
    let stored: Vec<_> =
        tags.iter().map(|tagged| format!("{}={}", tagged.name.tag(), tagged.template.name)).collect();
    json!({
        "templateID": name, "names": [name], "aliases": [name], "public": main.template.shared, "isDefault": false,
        "description": format!("Sandkeeper templates by tag: {}", stored.join(", ")),
        "buildID": build["buildID"], "buildStatus": "ready",
        "buildCount": tags.iter().map(build_id).collect::<BTreeSet<_>>().len(),
        "cpuCount": build["cpuCount"], "memoryMB": build["memoryMB"], "diskSizeMB": 0, "envdVersion": ENVD_VERSION,
        "createdAt": created().min().map(time), "updatedAt": created().max().map(time), "createdBy": null,
        "spawnCount": pools.map(|pool| pool.hits + pool.misses).sum::<u64>(), "lastSpawnedAt": null,
    })
}

/// What a template tells about its build, whose record may have expired.
fn current_build(tagged: &Tagged) -> Value {
    let resources = tagged.template.spec.as_ref().and_then(|spec| spec.resources).unwrap_or_default();
    let created = time(tagged.template.create_timestamp);
    json!({
        "buildID": build_id(tagged), "status": "ready", "createdAt": created, "updatedAt": created,
        "cpuCount": (resources.cpu_millis() as u64).div_ceil(1000), "memoryMB": resources.memory_bytes() as u64 / MIB,
    })
}

fn describe_build(build: &v1::Build, tags: &[Tagged]) -> Value {
    let order = Notes::from_build(build).order;
    let mut described = json!({
        "buildID": build.build_id, "status": status::name(build), "tags": tags_of(build, tags),
        "createdAt": time(build.create_time), "updatedAt": time(build.create_time.max(build.finish_time)),
        "cpuCount": order.cpu_count, "memoryMB": order.memory_mb, "envdVersion": ENVD_VERSION,
    });
    if build.finish_time != 0 {
        described["finishedAt"] = time(build.finish_time);
    }
    described
}

fn time(nanos: i64) -> Value {
    sandbox::timestamp(nanos).to_string().into()
}
