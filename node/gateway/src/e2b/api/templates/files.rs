//! The files of COPY steps. Each archive is a blob, with an alias from the hash that the SDK has computed.

use std::collections::BTreeMap;

use axum::body::Body;
use axum::extract::{FromRequestParts, State};
use axum::http::header::HOST;
use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, Uri};
use futures::TryStreamExt as _;
use jiff::Timestamp;
use sandkeeper_client::{Client, v1};
use sandkeeper_transport::shares::Claim;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::admission::{Admission, Transfer};
use crate::e2b::api::template_name::{TemplateName, is_word};
use crate::error::ApiError;
use crate::gateway::Gateway;
use crate::request::auth::{Caller, header, verify_issued};
use crate::request::extract::{Created, Path, Query};
use crate::tokens::signing::Purpose;
use crate::transfer;

/// An upload must begin within this time.
const LINK_SECONDS: i64 = 3600;
const MAX_HASH_BYTES: usize = 128;
/// The largest archive that is kept in memory until it is stored.
const MAX_BUFFERED_BYTES: usize = 16 * 1024 * 1024;

pub(super) fn alias(hash: &str) -> Result<String, ApiError> {
    if !is_word(hash, "") || hash.len() > MAX_HASH_BYTES {
        return Err(ApiError::invalid(
            "filesHash",
            format_args!("must have 1 to {MAX_HASH_BYTES} letters and digits"),
        ));
    }
    Ok(format!("e2b-files-{hash}"))
}

/// The blobs that exist, by their aliases.
pub(super) async fn keep(
    caller: &Caller,
    names: Vec<String>,
) -> Result<BTreeMap<String, v1::Blob>, ApiError> {
    if names.is_empty() {
        return Ok(BTreeMap::new());
    }
    let request = v1::KeepBlobsRequest { namespace: caller.namespace().to_owned(), names };
    Ok(caller.client.keep_blobs(request).await?.blobs)
}

fn subject(namespace: &str, alias: &str, expires: i64) -> String {
    format!("{namespace}/{alias}/{expires}")
}

/// The SDKs upload without their token, so the URL is signed. They may also upload files that are present.
pub(super) async fn link(
    State(gateway): State<Gateway>,
    caller: Caller,
    Path((id, hash)): Path<(String, String)>,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Created<Value>, ApiError> {
    let name = TemplateName::parse("templateID", &id)?.name;
    let alias = alias(&hash)?;
    let host = uri.authority().map(Authority::as_str).or_else(|| header(&headers, HOST.as_str()));
    let host = host.ok_or_else(|| ApiError::invalid("Host", "is required"))?;
    // This also checks that the caller may upload.
    let present = !keep(&caller, vec![alias.clone()]).await?.is_empty();
    let namespace = caller.namespace();
    let expires = Timestamp::now().as_second() + LINK_SECONDS;
    let signature = caller.issue(&gateway, Purpose::BuildFiles, &subject(namespace, &alias, expires));
    let scheme = if gateway.config().https { "https" } else { "http" };
    let query = format!("namespace={namespace}&expires={expires}&signature={signature}");
    let url = format!("{scheme}://{host}/templates/{name}/files/{hash}?{query}");
    Ok(Created(json!({ "present": present, "url": url })))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Signed {
    namespace: String,
    expires: i64,
    signature: String,
}

/// The blob upload that a valid URL authorizes.
pub(super) struct Upload {
    client: Client,
    start: v1::UploadBlobStart,
}

impl FromRequestParts<Gateway> for Upload {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, gateway: &Gateway) -> Result<Self, ApiError> {
        let Path((_, hash)) = Path::<(String, String)>::from_request_parts(parts, gateway).await?;
        let Query(Signed { namespace, expires, signature }) =
            Query::<Signed>::from_request_parts(parts, gateway).await?;
        let alias = alias(&hash)?;
        let issuer =
            verify_issued(gateway, Purpose::BuildFiles, &subject(&namespace, &alias, expires), &signature)
                .await?;
        let Some(issuer) = issuer.filter(|_| Timestamp::now().as_second() <= expires) else {
            return Err(ApiError::unauthenticated(
                "the upload URL is invalid or has expired; request a new one",
            ));
        };
        Admission::from_extensions(&parts.extensions).admit(Claim::namespace(&namespace))?;
        let client = gateway.acting_for(&namespace, "upload URL", &issuer)?;
        let size_bytes = transfer::declared_size(&parts.headers);
        Ok(Self { client, start: v1::UploadBlobStart { namespace, size_bytes, alias, ..Default::default() } })
    }
}

/// The SDKs do not repeat a failed upload. A small archive is therefore buffered, if there is memory for it, so that it
/// can be sent again after the loss of a control node.
pub(super) async fn upload(
    Upload { client, start }: Upload,
    _: Transfer,
    admission: Admission,
    headers: HeaderMap,
    body: Body,
) -> Result<(), ApiError> {
    let mut content = transfer::content(&headers, body)?;
    let size = start.size_bytes.and_then(|size| usize::try_from(size).ok());
    let Some(size) = size.filter(|&size| size <= MAX_BUFFERED_BYTES && admission.hold(size).is_ok()) else {
        return transfer::upload_blob(&client, start, &mut content).await.map(drop);
    };
    let mut archive = Vec::with_capacity(size);
    while let Some(chunk) = content.try_next().await? {
        archive.extend_from_slice(&chunk);
    }
    client.upload_blob_bytes(start, archive.into()).await?;
    Ok(())
}
