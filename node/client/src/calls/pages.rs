//! Reads every page of a list.

use std::mem::take;

use sandkeeper_proto::rpc::Unary;
use sandkeeper_proto::v1;

use crate::client::{Client, Kind};
use crate::error::ClientError;

/// The page token and the read options of a request.
type Cursor<'a> = (&'a mut String, &'a mut Option<v1::ReadOptions>);
/// The header, the items and the next page token of a response.
type Page<'a, T> = (Option<&'a v1::ResponseHeader>, &'a mut Vec<T>, &'a mut String);

impl Client {
    /// Returns the first response, with the items of all pages.
    pub(super) async fn all_pages<R: Unary, T>(
        &self,
        mut request: R,
        cursor: fn(&mut R) -> Cursor<'_>,
        page: fn(&mut R::Response) -> Page<'_, T>,
    ) -> Result<R::Response, ClientError> {
        let mut all = self.unary(Kind::SHORT, &request).await?;
        let (header, items, next_token) = page(&mut all);
        while !next_token.is_empty() {
            let (token, read) = cursor(&mut request);
            *token = take(next_token);
            *read = Some(not_older(*read, header));
            let mut response = self.unary(Kind::SHORT, &request).await?;
            let (_, more, token) = page(&mut response);
            items.append(more);
            *next_token = take(token);
        }
        Ok(all)
    }
}

/// The options for the page after the one with `header`. A lagging node must not serve it from an older revision, or
/// a watch from the first page's revision would miss changes.
pub(super) fn not_older(
    read: Option<v1::ReadOptions>,
    header: Option<&v1::ResponseHeader>,
) -> v1::ReadOptions {
    v1::ReadOptions { min_revision: header.map_or(0, |header| header.revision), ..read.unwrap_or_default() }
}
