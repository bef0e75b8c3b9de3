//! A volume's id in E2B's API.

use sandkeeper_client::{Client, Code, Reason, v1};

use crate::error::ApiError;

/// `NAMESPACE_NAME_UUID`. The cluster finds a volume only by its name. The UUID keeps the id and the token of a deleted
/// volume from reaching a later one of the same name.
pub(super) fn for_volume(volume: &v1::Volume) -> String {
    format!("{}_{}_{}", volume.namespace, volume.name, volume.volume_id)
}

pub(super) fn namespace(id: &str) -> &str {
    id.split('_').next().unwrap_or_default()
}

/// Reads a named volume of `namespace`.
pub(super) async fn find(client: &Client, namespace: &str, id: &str) -> Result<v1::Volume, ApiError> {
    let name = id.split('_').nth(1).unwrap_or_default().to_owned();
    let target = v1::VolumeRef { namespace: namespace.to_owned(), name };
    match client.get_volume(target, v1::ReadOptions::default()).await.map(|found| found.volume) {
        Ok(Some(volume)) if for_volume(&volume) == id && volume.kind() == v1::VolumeKind::Named => Ok(volume),
        Err(error) if !matches!(error.code(), Some(Code::NotFound | Code::InvalidArgument)) => {
            Err(error.into())
        }
        _ => Err(ApiError::new(Reason::VolumeNotFound, format!("volume {id} was not found"))),
    }
}
