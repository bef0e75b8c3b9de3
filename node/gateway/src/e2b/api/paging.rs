//! Lists sandboxes in the order of their start, one page at a time.
//!
//! A page token is a position in that order, which any gateway can continue from. Many programs read only the first page,
//! so a page is filled from several of the cluster's.

use std::cmp::Ordering;

use axum::http::HeaderValue;
use axum::response::{IntoResponse, Response};
use sandkeeper_client::{Client, v1};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::sandbox;
use crate::error::ApiError;
use crate::request::extract::Json;

const DEFAULT_LIMIT: usize = 100;
pub(super) const MAX_LIMIT: usize = 1000;
/// A page ends after this many of the cluster's pages, even if it is short.
const MAX_READS: usize = 16;

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Order {
    Asc,
    #[default]
    Desc,
}

impl Order {
    /// Tokens have the start time negated for the descending order.
    fn signed(self, micros: i64) -> i64 {
        if self == Self::Desc { micros.saturating_neg() } else { micros }
    }

    /// The order of the cluster's lists.
    fn compare(self, a: &v1::StartPosition, b: &v1::StartPosition) -> Ordering {
        let newest_first = b.start_micros.cmp(&a.start_micros).then_with(|| id_key(a).cmp(&id_key(b)));
        if self == Self::Desc { newest_first } else { newest_first.reverse() }
    }
}

/// The cluster sorts ids by kind first: those of FAST sandboxes, then UUIDs, then the names of adopted sandboxes.
fn id_key(position: &v1::StartPosition) -> impl Ord + '_ {
    let id = position.sandbox_id.as_str();
    let is_name = Uuid::try_parse(id).is_err();
    (is_name, !is_name && id.contains('-'), id)
}

/// Which page to read.
pub(super) struct Paging {
    order: Order,
    limit: usize,
    after: Option<v1::StartPosition>,
    max_reads: usize,
}

pub(super) struct Page {
    pub sandboxes: Vec<v1::Sandbox>,
    next_token: Option<String>,
}

/// A sandbox that the page may have.
struct Found {
    position: v1::StartPosition,
    sandbox: v1::Sandbox,
}

impl Found {
    fn new(sandbox: v1::Sandbox, start_micros: i64) -> Self {
        Self { position: v1::StartPosition { start_micros, sandbox_id: sandbox.sandbox_id.clone() }, sandbox }
    }
}

impl Paging {
    pub(super) fn new(order: Order, limit: Option<usize>, token: Option<&str>) -> Result<Self, ApiError> {
        let limit = self::limit(limit)?;
        let parse = |token: &str| {
            let position = token.split_once('_').and_then(|(time, id)| {
                let start_micros = order.signed(time.parse().ok()?);
                Some(v1::StartPosition { start_micros, sandbox_id: id.to_owned() })
            });
            position
                .ok_or_else(|| ApiError::invalid("nextToken", "is not the X-Next-Token of an earlier page"))
        };
        let after = token.filter(|token| !token.is_empty()).map(parse).transpose()?;
        Ok(Self { order, limit, after, max_reads: MAX_READS })
    }

    /// For a caller that cannot ask for another page. Its page is short only at the end of the list.
    pub(super) fn never_short(self) -> Self {
        Self { max_reads: usize::MAX, ..self }
    }

    /// Reads this page of the sandboxes that match both `request` and `keep`. Older nodes ignore the filters in
    /// `request.by_start`, so `keep` must repeat them.
    pub(super) async fn read(
        &self,
        client: &Client,
        mut request: v1::ListSandboxesRequest,
        keep: impl Fn(&v1::Sandbox) -> bool,
    ) -> Result<Page, ApiError> {
        let mut order = request.by_start.take().unwrap_or_default();
        order.newest_first = self.order == Order::Desc;
        order.after.clone_from(&self.after);
        request.page_size = self.limit as u32 + 1;
        let mut found = Vec::new();
        for _ in 0..self.max_reads {
            let ordered = v1::ListSandboxesRequest { by_start: Some(order.clone()), ..request.clone() };
            let part = client.list(ordered).await?;
            let Some(positions) = part.by_start else { return self.read_by_id(client, request, keep).await };
            let timed = part.sandboxes.into_iter().zip(positions.start_micros);
            found.extend(timed.filter(|(it, _)| keep(it)).map(|(it, micros)| Found::new(it, micros)));
            order.after = positions.next;
            if found.len() > self.limit || order.after.is_none() {
                break;
            }
            request.page_size = (2 * request.page_size).min(MAX_LIMIT as u32);
        }
        Ok(self.cut(found, order.after))
    }

    /// Nodes of release 0.3.0 and earlier list only by id, so this reads every sandbox that matches `request`.
    async fn read_by_id(
        &self,
        client: &Client,
        mut request: v1::ListSandboxesRequest,
        keep: impl Fn(&v1::Sandbox) -> bool,
    ) -> Result<Page, ApiError> {
        let is_later = |found: &Found| {
            self.after.as_ref().is_none_or(|after| self.order.compare(&found.position, after).is_gt())
        };
        let timed = |sandbox: v1::Sandbox| {
            let start_micros = sandbox::started_at(&sandbox).as_microsecond();
            Found::new(sandbox, start_micros)
        };
        request.page_size = 5000;
        let mut found = Vec::new();
        loop {
            let part = client.list(request.clone()).await?;
            found.extend(part.sandboxes.into_iter().filter(&keep).map(timed).filter(is_later));
            found.sort_by(|a, b| self.order.compare(&a.position, &b.position));
            found.truncate(self.limit + 1);
            if part.next_page_token.is_empty() {
                return Ok(self.cut(found, None));
            }
            request.page_token = part.next_page_token;
        }
    }

    /// `unread` is the position after which the list has not been read.
    fn cut(&self, mut found: Vec<Found>, unread: Option<v1::StartPosition>) -> Page {
        let next =
            if found.len() > self.limit { Some(found[self.limit - 1].position.clone()) } else { unread };
        found.truncate(self.limit);
        Page {
            sandboxes: found.into_iter().map(|found| found.sandbox).collect(),
            next_token: next
                .map(|next| format!("{}_{}", self.order.signed(next.start_micros), next.sandbox_id)),
        }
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
