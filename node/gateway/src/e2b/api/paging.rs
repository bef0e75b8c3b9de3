//! Lists sandboxes in the order of their start, one page at a time.
//!
//! The cluster orders sandboxes by id, so every page reads all that match, and keeps only its own. A page token is the
//! position of the last one, which any gateway can continue from.

use axum::http::HeaderValue;
use axum::response::{IntoResponse, Response};
use sandkeeper_client::{Client, v1};
use serde::{Deserialize, Serialize};

use super::sandbox;
use crate::error::ApiError;
use crate::extract::Json;

const DEFAULT_LIMIT: usize = 100;
pub(super) const MAX_LIMIT: usize = 1000;

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Order {
    Asc,
    #[default]
    Desc,
}

/// The start time, negated for the descending order, and the id.
type Position = (i64, String);

/// Which page to read.
pub(super) struct Paging {
    order: Order,
    limit: usize,
    after: Option<Position>,
}

pub(super) struct Page {
    pub sandboxes: Vec<v1::Sandbox>,
    next_token: Option<String>,
}

impl Paging {
    pub(super) fn new(order: Order, limit: Option<usize>, token: Option<&str>) -> Result<Self, ApiError> {
        let limit = self::limit(limit)?;
        let parse = |token: &str| {
            let position =
                token.split_once('_').and_then(|(time, id)| Some((time.parse().ok()?, id.to_owned())));
            position
                .ok_or_else(|| ApiError::invalid("nextToken", "is not the X-Next-Token of an earlier page"))
        };
        Ok(Self { order, limit, after: token.filter(|token| !token.is_empty()).map(parse).transpose()? })
    }

    fn position(&self, sandbox: &v1::Sandbox) -> Position {
        let time = sandbox::started_at(sandbox).as_microsecond();
        (if matches!(self.order, Order::Asc) { time } else { -time }, sandbox.sandbox_id.clone())
    }

    /// Reads this page of the sandboxes that match both `request` and `keep`.
    pub(super) async fn read(
        &self,
        client: &Client,
        mut request: v1::ListSandboxesRequest,
        keep: impl Fn(&v1::Sandbox) -> bool,
    ) -> Result<Page, ApiError> {
        let (mut sandboxes, mut more) = (Vec::new(), false);
        let is_later =
            |sandbox: &v1::Sandbox| self.after.as_ref().is_none_or(|after| self.position(sandbox) > *after);
        request.page_size = 5000;
        loop {
            let part = client.list(request.clone()).await?;
            sandboxes.extend(part.sandboxes.into_iter().filter(|sandbox| keep(sandbox) && is_later(sandbox)));
            sandboxes.sort_by_cached_key(|sandbox| self.position(sandbox));
            more |= sandboxes.len() > self.limit;
            sandboxes.truncate(self.limit);
            if part.next_page_token.is_empty() {
                break;
            }
            request.page_token = part.next_page_token;
        }
        let last = sandboxes.last().filter(|_| more).map(|last| self.position(last));
        Ok(Page { sandboxes, next_token: last.map(|(time, id)| format!("{time}_{id}")) })
    }
}

impl Page {
    pub(super) fn respond<T: Serialize>(self, describe: impl Fn(&v1::Sandbox) -> T) -> Response {
        respond(self.sandboxes.iter().map(describe).collect(), self.next_token)
    }
}

/// The size of a page.
pub(super) fn limit(requested: Option<usize>) -> Result<usize, ApiError> {
    let limit = requested.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(ApiError::invalid("limit", format_args!("must be from 1 to {MAX_LIMIT}")));
    }
    Ok(limit)
}

pub(super) fn respond<T: Serialize>(items: Vec<T>, next_token: Option<String>) -> Response {
    let mut response = Json(items).into_response();
    if let Some(token) = next_token.and_then(|token| HeaderValue::try_from(token).ok()) {
        response.headers_mut().insert("x-next-token", token);
    }
    response
}
