//! Creates, lists and deletes volumes.

use axum::extract::State;
use axum::http::StatusCode;
use sandkeeper_client::Reason;
use sandkeeper_client::v1::{self, Role};
use serde::{Deserialize, Serialize};

use super::{holder, id};
use crate::e2b::api::sandbox;
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::Caller;
use crate::request::extract::{Created, Json, Path};
use crate::tokens::signing::Purpose;

#[derive(Serialize)]
pub(super) struct Volume {
    #[serde(rename = "volumeID")]
    id: String,
    name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    domain: String,
}

impl Volume {
    fn new(gateway: &Gateway, volume: &v1::Volume) -> Self {
        Self {
            id: id::for_volume(volume),
            name: volume.name.clone(),
            token: None,
            domain: sandbox::domain(gateway),
        }
    }

    fn with_token(self, gateway: &Gateway, caller: &Caller) -> Self {
        Self { token: Some(caller.issue(gateway, Purpose::Volume, &self.id)), ..self }
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NewVolume {
    name: String,
}

pub(super) async fn create(
    State(gateway): State<Gateway>,
    caller: Caller,
    Json(NewVolume { name }): Json<NewVolume>,
) -> Result<Created<Volume>, ApiError> {
    let request =
        v1::CreateVolumeRequest { namespace: caller.namespace().to_owned(), name, ..Default::default() };
    let volume = caller.client.create_volume(request).await?.volume.unwrap_or_default();
    Ok(Created(Volume::new(&gateway, &volume).with_token(&gateway, &caller)))
}

pub(super) async fn get(
    State(gateway): State<Gateway>,
    caller: Caller,
    Path(id): Path<String>,
) -> Result<Json<Volume>, ApiError> {
    if !matches!(caller.identity.role(), Role::Admin | Role::Operator | Role::User) {
        let message = "the token's role does not allow it to access the files of a volume";
        return Err(ApiError::new(Reason::PermissionDenied, message));
    }
    let volume = id::find(&caller.client, caller.namespace(), &id).await?;
    Ok(Json(Volume::new(&gateway, &volume).with_token(&gateway, &caller)))
}

pub(super) async fn list(
    State(gateway): State<Gateway>,
    caller: Caller,
) -> Result<Json<Vec<Volume>>, ApiError> {
    let request = v1::ListVolumesRequest {
        namespace: caller.namespace().to_owned(),
        named_only: true,
        ..Default::default()
    };
    let volumes = caller.client.list_volumes(request).await?.volumes;
    // An older node also returns the others.
    let named = volumes.iter().filter(|volume| volume.kind() == v1::VolumeKind::Named);
    Ok(Json(named.map(|volume| Volume::new(&gateway, volume)).collect()))
}

pub(super) async fn delete(caller: Caller, Path(id): Path<String>) -> Result<StatusCode, ApiError> {
    let v1::Volume { namespace, name, .. } = id::find(&caller.client, caller.namespace(), &id).await?;
    let request =
        v1::DeleteVolumeRequest { r#ref: Some(v1::VolumeRef { namespace, name }), ..Default::default() };
    holder::evicting(&caller.client, || caller.client.delete_volume(request.clone())).await?;
    Ok(StatusCode::NO_CONTENT)
}
