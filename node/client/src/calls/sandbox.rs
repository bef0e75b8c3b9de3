//! `SandboxService`.

use futures::future::BoxFuture;
use sandkeeper_proto::v1;
use tonic::{Request, Response, Status};

use super::change;
use crate::client::{Client, Kind, UploadPolicy};
use crate::error::ClientError;
use crate::failure::upgrade_required;
use crate::streams::logs::LogStream;
use crate::transport::connections::Served;
use crate::transport::metadata::Transport;

/// How often a list is started before the call fails.
const MAX_LIST_ATTEMPTS: usize = 3;

/// Where a list failed.
enum ListError {
    FirstPage(ClientError),
    LaterPage(ClientError),
}

impl Client {
    /// Creates a sandbox. A FAST create returns once the allocation is committed, a STRONG create once the sandbox is
    /// running. A create from a template is always STRONG. A request is refused unless every control node
    /// [supports its fields](crate::versions).
    pub async fn create(
        &self,
        request: v1::CreateSandboxRequest,
    ) -> Result<v1::CreateSandboxResponse, ClientError> {
        self.create_boxed(request).await
    }

    /// An `async fn` is compiled in the crate that calls it, which may be optimized for size. This is compiled here.
    fn create_boxed(
        &self,
        request: v1::CreateSandboxRequest,
    ) -> BoxFuture<'_, Result<v1::CreateSandboxResponse, ClientError>> {
        Box::pin(async move {
            self.check_spec(Some(&request)).await?;
            let waits = request.mode() == v1::Mode::Strong || !request.template.is_empty();
            let kind = if waits { Kind::LONG } else { Kind::SHORT };
            change!(self, kind, request)
        })
    }

    /// Creates all of the sandboxes or none. To create many independently, call [`Client::create`] concurrently.
    pub async fn batch_create(
        &self,
        request: v1::BatchCreateSandboxesRequest,
    ) -> Result<v1::BatchCreateSandboxesResponse, ClientError> {
        for create in &request.creates {
            self.check_spec(Some(create)).await?;
        }
        change!(self, Kind::SHORT, request)
    }

    /// Returns one sandbox, by ID or by name.
    pub async fn get(
        &self,
        target: v1::SandboxRef,
        read: v1::ReadOptions,
    ) -> Result<v1::GetSandboxResponse, ClientError> {
        let request = v1::GetSandboxRequest { r#ref: Some(target), read: Some(read) };
        self.unary(Kind::SHORT, &request).await
    }

    /// Returns one page of sandboxes. Fails with UNIMPLEMENTED if `selector` is set and no server supports it.
    pub async fn list(
        &self,
        request: v1::ListSandboxesRequest,
    ) -> Result<v1::ListSandboxesResponse, ClientError> {
        self.check_owner_filter(&request).await?;
        self.call(Kind::SHORT, request, list_page).await
    }

    /// Returns all pages, read at a single revision, as one response. The deadline applies to each page.
    pub async fn list_all(
        &self,
        request: v1::ListSandboxesRequest,
    ) -> Result<v1::ListSandboxesResponse, ClientError> {
        self.check_owner_filter(&request).await?;
        for _ in 1..MAX_LIST_ATTEMPTS {
            match self.list_once(request.clone()).await {
                // The node lost the state that the first page was read from, so start over.
                Err(ListError::LaterPage(error)) => {
                    tracing::debug!(%error, "listing failed between two pages, starting over")
                }
                Err(ListError::FirstPage(error)) => return Err(error),
                Ok(all) => return Ok(all),
            }
        }
        self.list_once(request).await.map_err(|error| match error {
            ListError::FirstPage(error) | ListError::LaterPage(error) => error,
        })
    }

    async fn list_once(
        &self,
        mut request: v1::ListSandboxesRequest,
    ) -> Result<v1::ListSandboxesResponse, ListError> {
        let Served { server, response: mut all } =
            self.call_at(Kind::SHORT, request.clone(), list_page).await.map_err(ListError::FirstPage)?;
        // Stay on the node that holds the view. Others would fetch each page from it, or fail in release 0.1.0.
        let same_node = self.only(self.server(server)).failing_fast();
        while !all.next_page_token.is_empty() {
            request.page_token = std::mem::take(&mut all.next_page_token);
            let page = same_node.list(request.clone()).await.map_err(ListError::LaterPage)?;
            all.sandboxes.extend(page.sandboxes);
            all.next_page_token = page.next_page_token;
        }
        Ok(all)
    }

    /// Updates the fields that the request's mask names. A change of egress rules returns when the agent enforces it.
    pub async fn update(
        &self,
        mut request: v1::UpdateSandboxRequest,
    ) -> Result<v1::UpdateSandboxResponse, ClientError> {
        self.check_update(&request).await?;
        if request.ttl.is_some()
            && let Some(unchanged) = Box::pin(self.adapt_ttl(&mut request)).await?
        {
            return Ok(unchanged);
        }
        // A new image may have to be pulled.
        let UploadPolicy { client, kind } = self.for_upload(!request.image.is_empty());
        let kind = if super::version::changes_egress(&request) { Kind::LONG } else { kind };
        change!(client, kind, request)
    }

    /// Restarts a sandbox as its next generation.
    pub async fn reset(
        &self,
        request: v1::ResetSandboxRequest,
    ) -> Result<v1::ResetSandboxResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Stops a sandbox. It keeps its name, ID, specification and volumes. The call does not wait for STOPPED. With
    /// `keep_files`, it may wait for an upload; see [`Client::with_upload_deadline`].
    pub async fn stop(
        &self,
        request: v1::StopSandboxRequest,
    ) -> Result<v1::StopSandboxResponse, ClientError> {
        if request.keep_files {
            self.require_version(crate::versions::KEPT_FILES, "a stop that keeps all files").await?;
        }
        let UploadPolicy { client, kind } = self.for_upload(request.keep_files);
        change!(client, kind, request)
    }

    /// Starts a stopped or failed sandbox as its next generation. The call does not wait for RUNNING.
    pub async fn start(
        &self,
        request: v1::StartSandboxRequest,
    ) -> Result<v1::StartSandboxResponse, ClientError> {
        self.check_queue_timeout(request.queue_timeout.is_some()).await?;
        change!(self, Kind::SHORT, request)
    }

    /// Freezes a running sandbox. The response has a warning if its agent has not confirmed that yet.
    pub async fn suspend(
        &self,
        request: v1::SuspendSandboxRequest,
    ) -> Result<v1::SuspendSandboxResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Lets a suspended sandbox continue. The response has a warning if its agent has not confirmed that yet.
    pub async fn resume(
        &self,
        request: v1::ResumeSandboxRequest,
    ) -> Result<v1::ResumeSandboxResponse, ClientError> {
        self.check_queue_timeout(request.queue_timeout.is_some()).await?;
        change!(self, Kind::SHORT, request)
    }

    /// Creates a sandbox from the files of another one, and from its memory if it can be saved. Unless `from_last_checkpoint` is set, the
    /// call waits for new checkpoints; see [`Client::with_upload_deadline`].
    pub async fn fork(
        &self,
        request: v1::ForkSandboxRequest,
    ) -> Result<v1::ForkSandboxResponse, ClientError> {
        self.check_queue_timeout(request.queue_timeout.is_some()).await?;
        if request.stopped || !request.envs.is_empty() {
            self.require_version(
                crate::versions::EXPIRY_POLICIES,
                "a fork that is stopped or sets variables",
            )
            .await?;
        }
        if request.files_only {
            self.require_version(crate::versions::RESIZES_AND_COMMITS, "a fork of only the files").await?;
        }
        let UploadPolicy { client, kind } =
            self.for_upload(!request.from_last_checkpoint || request.files_only);
        change!(client, kind, request)
    }

    /// Terminates a sandbox. Its name can be reused as soon as this returns.
    pub async fn terminate(
        &self,
        request: v1::TerminateSandboxRequest,
    ) -> Result<v1::TerminateSandboxResponse, ClientError> {
        change!(self, Kind::SHORT, request)
    }

    /// Waits until the sandbox is in one of `phases`, or gone. Fails with [`ClientError::Deadline`] if the deadline
    /// passes first.
    pub async fn wait(
        &self,
        target: v1::SandboxRef,
        phases: impl IntoIterator<Item = v1::Phase>,
    ) -> Result<v1::WaitSandboxResponse, ClientError> {
        let phases = phases.into_iter().map(Into::into).collect();
        let request = v1::WaitSandboxRequest { r#ref: Some(target), phases };
        self.unary(Kind::LONG, &request).await
    }

    /// Explains a sandbox's current state and suggests what to do.
    pub async fn explain(&self, target: v1::SandboxRef) -> Result<v1::ExplainSandboxResponse, ClientError> {
        let request = v1::ExplainSandboxRequest { r#ref: Some(target) };
        self.unary(Kind::SHORT, &request).await
    }

    /// Streams a sandbox's output. The deadline applies to opening the stream. See [`LogStream`] for how it resumes.
    pub async fn logs(&self, request: v1::StreamLogsRequest) -> Result<LogStream, ClientError> {
        LogStream::open(self.clone(), request).await
    }
}

/// Reads one page, and rejects it if the server ignored the selector.
async fn list_page(
    channel: Transport,
    request: Request<v1::ListSandboxesRequest>,
) -> Result<Response<v1::ListSandboxesResponse>, Status> {
    let selector = request.get_ref().selector.clone();
    let page = crate::transport::stubs::sandbox(channel).list_sandboxes(request).await?;
    if page.get_ref().selector != selector {
        return Err(upgrade_required("this control node supports only KEY=VALUE selectors; upgrade it"));
    }
    Ok(page)
}
