//! `ListSandboxes`. All pages of a list by id come from one revision, so a node that does not hold the view of that
//! revision fetches the page from the node that does.

use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use sandkeeper_control_consensus::raft::page_service::PageReader;
use sandkeeper_proto::{Reason, v1};
use sandkeeper_statemachine::{Rejection, SandboxId};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::pages::PageToken;
use super::scan::{self, PageById, PageByStart};
use crate::services::call::Call;
use crate::services::convert::sandbox::list::{Filter, checksum, page_size, start_order};
use crate::services::status::{Problem, rejected, shutting_down};
use crate::services::{Api, Read};

/// How long the other nodes may take for a page. After that, the caller starts the list again.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

impl Api {
    /// Turns `mine` and the caller's reach into the fields `owner` and `include_unowned`, which another node can apply to a
    /// later page.
    pub(in crate::services) fn select_owner(
        &self,
        wire: &mut v1::ListSandboxesRequest,
        call: &Call,
    ) -> Result<(), Status> {
        if std::mem::take(&mut wire.mine) {
            let replica = self.parts().raft.replica();
            let own = call
                .actor
                .principal()
                .and_then(|principal| replica.look(|view| view.state.owner_of(principal)));
            let rule = "needs a token or a certificate; a caller without one owns nothing";
            own.ok_or_else(|| rejected(Rejection::invalid("mine", rule)))?.id().clone_into(&mut wire.owner);
        }
        match call.reach.limit() {
            Some(own) if wire.owner.is_empty() => {
                own.id().clone_into(&mut wire.owner);
                wire.include_unowned = true;
            }
            Some(own) if wire.owner != own.id() => {
                let why = "the namespace is private, so you can list only your own sandboxes".to_owned();
                return Err(rejected(Rejection::PermissionDenied(why)));
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns one page of a list.
    pub(in crate::services) async fn list_page(
        &self,
        wire: v1::ListSandboxesRequest,
        deadline: Instant,
    ) -> Result<v1::ListSandboxesResponse, Status> {
        let filter = Filter::decode(&wire).map_err(rejected)?;
        if let Some(order) = start_order(&wire).map_err(rejected)? {
            let read = self.read(wire.read, deadline).await?;
            let PageByStart { sandboxes, positions } =
                scan::by_start(&read.state, &filter, &order, page_size(&wire)).await;
            return Ok(v1::ListSandboxesResponse {
                header: Some(self.header(&read)),
                sandboxes,
                next_page_token: String::new(),
                selector: wire.selector,
                by_start: Some(positions),
            });
        }
        if wire.page_token.is_empty() {
            let read = self.read(wire.read, deadline).await?;
            return Ok(self.page_of(&read, &wire, &filter, None).await);
        }
        match self.later_page(&wire, &filter).await {
            Err(expired) if expired.code() == Code::Aborted => {
                self.unless_stopped(self.page_from_peer(&wire, deadline)).await?.ok_or(expired)
            }
            page => page,
        }
    }

    /// Returns the page after a token from this node's own view, or ABORTED if it does not hold that view.
    async fn later_page(
        &self,
        wire: &v1::ListSandboxesRequest,
        filter: &Filter,
    ) -> Result<v1::ListSandboxesResponse, Status> {
        let token = PageToken::decode(&wire.page_token, checksum(wire)).map_err(rejected)?;
        let current =
            Some(self.parts().raft.replica().state()).filter(|state| state.revision() == token.revision);
        let state =
            current.or_else(|| self.inner.pages.get(token.revision, Instant::now())).ok_or_else(|| {
                let text =
                    format!("the list at revision {} has expired; start the list again", token.revision);
                Problem::new(Reason::ListExpired, text).with("revision", &token.revision).status()
            })?;
        // Even if the first page was linearizable, later pages reflect the past.
        Ok(self.page_of(&Read { state, linearizable: false }, wire, filter, Some(token.last)).await)
    }

    async fn page_of(
        &self,
        read: &Read,
        wire: &v1::ListSandboxesRequest,
        filter: &Filter,
        after: Option<SandboxId>,
    ) -> v1::ListSandboxesResponse {
        let PageById { sandboxes, next } = scan::by_id(&read.state, filter, after, page_size(wire)).await;
        let next_page_token = next.map_or_else(String::new, |last| {
            self.inner.pages.keep(&read.state, &wire.namespace, Instant::now());
            PageToken { revision: read.state.revision(), filter: checksum(wire), last }.encode()
        });
        let header = Some(self.header(read));
        let selector = wire.selector.clone();
        v1::ListSandboxesResponse { header, sandboxes, next_page_token, selector, by_start: None }
    }

    /// Asks all other nodes, because a token does not name its node: its format is shared with release 0.1.0.
    async fn page_from_peer(
        &self,
        wire: &v1::ListSandboxesRequest,
        deadline: Instant,
    ) -> Option<v1::ListSandboxesResponse> {
        let raft = &self.parts().raft;
        let asked = raft.others().all().into_iter().map(|(id, member)| async move {
            raft.peers().page_client(&member.peer_address, id).ok()?.read_page(wire.clone()).await.ok()
        });
        let mut responses: FuturesUnordered<_> = asked.collect();
        let deadline = deadline.min(Instant::now() + PEER_TIMEOUT);
        loop {
            if let Some(page) = timeout_at(deadline, responses.next()).await.ok()?? {
                return Some(page.into_inner());
            }
        }
    }
}

/// Serves pages to other nodes.
pub struct PeerPages {
    pub api: Api,
    /// The API's threads. Peer calls arrive on Raft's threads, which a scan must not occupy.
    pub threads: Handle,
}

impl PageReader for PeerPages {
    fn read(
        &self,
        wire: v1::ListSandboxesRequest,
    ) -> BoxFuture<'static, Result<v1::ListSandboxesResponse, Status>> {
        let api = self.api.clone();
        let page = self.threads.spawn(async move {
            let filter = Filter::decode(&wire).map_err(rejected)?;
            api.later_page(&wire, &filter).await
        });
        Box::pin(async move { page.await.map_err(|_| shutting_down())? })
    }
}
