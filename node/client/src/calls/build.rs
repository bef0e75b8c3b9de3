//! `BuildService`.

use std::time::Duration;

use sandkeeper_proto::v1;

use super::ensure_request_id;
use crate::client::{Client, Kind, Retry};
use crate::error::ClientError;

/// The shortest deadline of a log read that waits. One attempt gets a third, which must exceed the server's 2 seconds.
const LOG_DEADLINE: Duration = Duration::from_secs(15);
/// How long a follower of a log keeps trying while the cluster or the build's agent is unavailable.
const FOLLOW_DEADLINE: Duration = Duration::from_secs(60);

impl Client {
    /// Queues a build. If the request has no build ID, this generates one, so that retries start only one build.
    pub async fn start_build(
        &self,
        mut request: v1::StartBuildRequest,
    ) -> Result<v1::StartBuildResponse, ClientError> {
        self.require_images().await?;
        if request.has_options() {
            self.require_version(crate::versions::BUILD_OPTIONS, "a build with options").await?;
        }
        self.check_spec(request.sandbox.as_ref()).await?;
        self.check_spec(request.template_spec.as_ref()).await?;
        let id = ensure_request_id(&mut request.r#ref.get_or_insert_default().build_id);
        let kind = Kind { retry: Retry::SameId, ..Kind::SHORT };
        self.unary(kind, &request).await.map_err(|error| error.with_request_id(id))
    }

    /// Returns one build.
    pub async fn get_build(
        &self,
        target: v1::BuildRef,
        read: v1::ReadOptions,
    ) -> Result<v1::GetBuildResponse, ClientError> {
        self.require_images().await?;
        self.unary(Kind::SHORT, &v1::GetBuildRequest { r#ref: Some(target), read: Some(read) }).await
    }

    /// Returns one page of builds, the newest first.
    pub async fn list_builds_page(
        &self,
        request: v1::ListBuildsRequest,
    ) -> Result<v1::ListBuildsResponse, ClientError> {
        self.require_images().await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Lists builds, reading every page. The header is the first page's. The deadline applies to each page.
    pub async fn list_builds(
        &self,
        request: v1::ListBuildsRequest,
    ) -> Result<v1::ListBuildsResponse, ClientError> {
        self.require_images().await?;
        self.all_pages(
            request,
            |request| (&mut request.page_token, &mut request.read),
            |page| (page.header.as_ref(), &mut page.builds, &mut page.next_page_token),
        )
        .await
    }

    /// Returns a build with the next part of its log.
    pub async fn read_build_log(
        &self,
        request: v1::ReadBuildLogRequest,
    ) -> Result<v1::ReadBuildLogResponse, ClientError> {
        self.require_images().await?;
        let deadline = if request.wait { self.deadline().max(LOG_DEADLINE) } else { self.deadline() };
        self.with_deadline(deadline).unary_to_agent(Kind::SHORT, &request).await
    }

    /// Follows a build's log from its start, through failovers, until the build has finished.
    pub fn follow_build(&self, target: v1::BuildRef) -> BuildFollower {
        let request = v1::ReadBuildLogRequest { r#ref: Some(target), offset: 0, wait: true };
        BuildFollower {
            client: self.with_deadline(self.deadline().max(FOLLOW_DEADLINE)),
            request,
            ended: false,
        }
    }

    /// Fails a build, unless it has finished.
    pub async fn cancel_build(&self, target: v1::BuildRef) -> Result<v1::CancelBuildResponse, ClientError> {
        self.require_images().await?;
        self.unary(Kind::SHORT, &v1::CancelBuildRequest { r#ref: Some(target) }).await
    }
}

/// A reader of a build's log. Dropping it does not cancel the build.
#[derive(Debug)]
pub struct BuildFollower {
    client: Client,
    request: v1::ReadBuildLogRequest,
    ended: bool,
}

impl BuildFollower {
    /// Returns the build with its new entries, of which there may be none. Returns `None` after the response that has
    /// `end`. No entry is lost if this call fails or is cancelled.
    pub async fn next(&mut self) -> Result<Option<v1::ReadBuildLogResponse>, ClientError> {
        if self.ended {
            return Ok(None);
        }
        let part = self.client.read_build_log(self.request.clone()).await?;
        self.request.offset += part.entries.len() as u64;
        self.ended = part.end;
        Ok(Some(part))
    }
}
