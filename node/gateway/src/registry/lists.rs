//! The lists of repositories and tags.

use std::collections::BTreeSet;

use axum::extract::RawQuery;
use axum::http::header::LINK;
use axum::response::{AppendHeaders, IntoResponse, Response};
use serde::Deserialize;
use serde_json::{Value, json};

use super::error::RegistryError;
use super::request::{Call, Login, images, is_repository};
use crate::request::extract::{Json, parse_query};

#[derive(Deserialize)]
struct Page {
    n: Option<usize>,
    #[serde(default)]
    last: String,
}

impl Page {
    /// Responds with this page of `names`, and links to the next one.
    fn respond(&self, path: &str, names: BTreeSet<&str>, body: impl FnOnce(&[&str]) -> Value) -> Response {
        let mut rest = names.into_iter().filter(|name| *name > self.last.as_str());
        let page: Vec<_> = rest.by_ref().take(self.n.unwrap_or(usize::MAX)).collect();
        let link = |last| (LINK, format!("<{path}?n={}&last={last}>; rel=\"next\"", page.len()));
        let has_more = rest.next().is_some();
        let next_page = page.last().filter(|_| has_more).map(link);
        (AppendHeaders(next_page), Json(body(&page))).into_response()
    }
}

/// Leaves out the images whose names have a port, which no path can express.
pub(super) async fn catalog(
    Login(caller): Login,
    RawQuery(query): RawQuery,
) -> Result<Response, RegistryError> {
    let page: Page = parse_query(&query.unwrap_or_default())?;
    let images = images(&caller.client, caller.namespace(), "").await?;
    let names = images.iter().filter_map(|image| Some(image.name.rsplit_once(':')?.0));
    let names = names.filter(|name| is_repository(name)).collect();
    Ok(page.respond("/v2/_catalog", names, |names| json!({"repositories": names})))
}

pub(super) async fn tags(call: Call) -> Result<Response, RegistryError> {
    let page = call.query::<Page>()?;
    let name = &call.name;
    let images = call.images().await?;
    if images.is_empty() {
        let message = format!("namespace {} has no image {name}", call.namespace);
        return Err(RegistryError::unknown("NAME_UNKNOWN", message));
    }
    let tags = images.iter().filter_map(|image| Some(image.name.rsplit_once(':')?.1)).collect();
    Ok(page.respond(&format!("/v2/{name}/tags/list"), tags, |tags| json!({"name": name, "tags": tags})))
}
