//! The first request of a build, which has its name, tags and size. It is kept as a blob until the steps arrive.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use sandkeeper_client::{Ceilings, Reason, v1};
use serde::{Deserialize, Serialize};
use serde_json::json;
use uuid::Uuid;

use super::files;
use crate::e2b::api::sandbox::{self, MIB};
use crate::e2b::api::template_name::{TemplateName, parse_tags};
use crate::e2b::api::{catalog, snapshots};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;
use crate::request::extract::{Json, parse_json};

/// The tags of a build are stored in one label.
const MAX_TAGS_BYTES: usize = 256;

/// The maximum size and the free disk space are ignored: a create may choose any size, and shares its agent's disk.
#[derive(Deserialize)]
pub(super) struct Request {
    name: Option<String>,
    /// The name, from older SDKs.
    alias: Option<String>,
    tags: Option<Vec<String>>,
    #[serde(rename = "cpuCount")]
    cpu_count: Option<NonZeroU32>,
    #[serde(rename = "memoryMB")]
    memory_mb: Option<NonZeroU32>,
}

/// The name, tags and size of the template to build. Other gateways, also of other releases, read this.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Order {
    pub name: String,
    pub tags: Vec<String>,
    /// 0 means no limit.
    pub cpu_count: u32,
    pub memory_mb: u32,
}

impl Order {
    fn new(request: Request, ceilings: Ceilings) -> Result<Self, ApiError> {
        let name = TemplateName::parse("name", &request.name.or(request.alias).unwrap_or_default())?;
        let mut tags = request.tags.unwrap_or_default();
        if name.tag.is_some() || tags.is_empty() {
            tags.insert(0, name.tag().to_owned());
        }
        let tags = parse_tags(&tags)?;
        if tags.join(",").len() > MAX_TAGS_BYTES {
            let problem =
                format!("must have at most {MAX_TAGS_BYTES} bytes together; assign more after the build");
            return Err(ApiError::invalid("tags", problem));
        }
        let [cpu_count, memory_mb] =
            match [request.cpu_count, request.memory_mb].map(|size| size.map_or(0, u32::from)) {
                // Older SDKs send this default. Reserving 2 CPUs for each sandbox would fill a small cluster at once.
                [2, 1024] => [0, (ceilings.memory(1024 * MIB) / MIB) as u32],
                size => size,
            };
        Ok(Self { name: name.name, tags, cpu_count, memory_mb })
    }

    pub(super) async fn read(caller: &Caller, build_id: Uuid) -> Result<Self, ApiError> {
        let Some((_, blob)) = files::keep(caller, vec![alias(build_id)]).await?.pop_first() else {
            let message =
                format!("build {build_id} does not exist, or has expired; build the template again");
            return Err(ApiError::new(Reason::BuildNotFound, message));
        };
        parse_json(&catalog::read_record(caller, blob.digest).await?)
    }

    pub(super) fn names(&self) -> Vec<TemplateName> {
        self.tags.iter().map(|tag| TemplateName::tagged(&self.name, tag)).collect()
    }

    pub(super) fn resources(&self) -> Option<v1::Resources> {
        let scaled = |size: u32, unit: i64| (size > 0).then(|| i64::from(size) * unit);
        let resources = v1::Resources {
            cpu_millis: scaled(self.cpu_count, 1000),
            memory_bytes: scaled(self.memory_mb, MIB as i64),
        };
        Some(resources).filter(|resources| *resources != v1::Resources::default())
    }
}

fn alias(build_id: Uuid) -> String {
    format!("e2b-build-{build_id}")
}

pub(super) async fn create(
    State(gateway): State<Gateway>,
    caller: Caller,
    Json(request): Json<Request>,
) -> Result<Response, ApiError> {
    // The names of snapshots keep their case.
    let given = request.name.as_deref().or(request.alias.as_deref()).unwrap_or_default();
    let mut names = BTreeSet::from([snapshots::without_default_tag(given).to_owned()]);
    catalog::require_own(&caller, given).await?;
    let ceilings = gateway.ceilings(caller.namespace()).await;
    let order = Order::new(request, ceilings)?;
    let build_id = Uuid::new_v4();
    names.extend(order.names().iter().map(TemplateName::to_string));
    for name in names {
        if !snapshots::with_id(&caller, &name).await?.is_empty() {
            return Err(sandbox::conflict(format!(
                "{name} is the name of a snapshot; choose another for the template"
            )));
        }
    }
    // With the ID, each build has a blob of its own.
    let mut record = json!(order);
    record["build_id"] = json!(build_id);
    let start = v1::UploadBlobStart {
        namespace: caller.namespace().to_owned(),
        alias: alias(build_id),
        ..Default::default()
    };
    caller.client.upload_blob_bytes(start, record.to_string().into()).await?;
    let Order { name, tags, .. } = order;
    let response = json!({
        "templateID": name, "buildID": build_id, "public": false, "names": [name], "aliases": [name], "tags": tags,
    });
    Ok((StatusCode::ACCEPTED, Json(response)).into_response())
}
