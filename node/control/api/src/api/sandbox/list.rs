//! `ListSandboxes`. All pages of a list come from one revision, so a node that does not hold the view of that revision
//! fetches the page from the node that does.

use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use prost::Message;
use sandkeeper_control_consensus::raft::page_service::PageReader;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Sandbox, SandboxId, State};
use tokio::runtime::Handle;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::pages::PageToken;
use crate::api::convert::list::{Filter, checksum, page_size};
use crate::api::convert::sandbox as convert;
use crate::api::status::{Problem, rejected, shutting_down};
use crate::api::{Api, Read};

/// A page ends with the sandbox that exceeds this size. gRPC clients accept 4 MiB by default.
pub(in crate::api) const MAX_PAGE_BYTES: usize = 3 * 1024 * 1024;
/// How many records are scanned before yielding to other requests: a fraction of a millisecond.
const SCAN_STEP: usize = 2_048;
/// The most ids that are sorted for one page: about a millisecond.
const MAX_SORTED: u64 = 8_192;
/// How long the other nodes may take for a page. After that, the caller starts the list again.
const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// One page: its sandboxes, and the last of them if more match. Sandboxes that do not match have no effect on it.
async fn page(
    state: &State,
    filter: &Filter,
    after: Option<SandboxId>,
    size: usize,
) -> (Vec<v1::Sandbox>, Option<SandboxId>) {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut last = None;
    for (index, sandbox) in candidates(state, filter, after.as_ref()).enumerate() {
        if index % SCAN_STEP == SCAN_STEP - 1 {
            yield_now().await;
        }
        if !filter.matches(sandbox) {
            continue;
        }
        if found.len() >= size || bytes >= MAX_PAGE_BYTES {
            return (found, last);
        }
        let wire = convert::sandbox(sandbox, state);
        bytes += wire.encoded_len();
        found.push(wire);
        last = Some(sandbox.id.clone());
    }
    (found, None)
}

/// The sandboxes after an id that may match, by id. A small namespace is looked up, because a scan would mostly miss.
fn candidates<'a>(
    state: &'a State,
    filter: &Filter,
    after: Option<&'a SandboxId>,
) -> Box<dyn Iterator<Item = &'a Sandbox> + Send + 'a> {
    let small = MAX_SORTED.min(state.sandbox_count() as u64 / 4);
    let Some(namespace) =
        filter.namespace.as_ref().filter(|namespace| state.usage(namespace).sandboxes <= small)
    else {
        return Box::new(state.sandboxes_after(after));
    };
    let ids = state.sandbox_ids_in(namespace).into_iter().filter(move |id| Some(*id) > after);
    Box::new(ids.filter_map(|id| state.sandbox(id)))
}

impl Api {
    /// Returns one page of a list.
    pub(in crate::api) async fn list(
        &self,
        wire: v1::ListSandboxesRequest,
        deadline: Instant,
    ) -> Result<v1::ListSandboxesResponse, Status> {
        let filter = Filter::read(&wire).map_err(rejected)?;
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
                Problem::new(Code::Aborted, "LIST_EXPIRED", text).with("revision", &token.revision).status()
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
        let (sandboxes, last) = page(&read.state, filter, after, page_size(wire)).await;
        let next_page_token = last.map_or_else(String::new, |last| {
            self.inner.pages.keep(&read.state, &wire.namespace, Instant::now());
            PageToken { revision: read.state.revision(), filter: checksum(wire), last }.encode()
        });
        let (header, selector) = (Some(self.header(read)), wire.selector.clone());
        v1::ListSandboxesResponse { header, sandboxes, next_page_token, selector }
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
        let mut answers: FuturesUnordered<_> = asked.collect();
        let deadline = deadline.min(Instant::now() + PEER_TIMEOUT);
        loop {
            if let Some(page) = timeout_at(deadline, answers.next()).await.ok()?? {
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
            let filter = Filter::read(&wire).map_err(rejected)?;
            api.later_page(&wire, &filter).await
        });
        Box::pin(async move { page.await.map_err(|_| shutting_down())? })
    }
}

#[cfg(test)]
mod tests {
    use test_lives::world::World;

    use super::*;

    #[tokio::test]
    async fn pages_join_to_the_whole_list() {
        let mut world = World::with_agent();
        let mut names: Vec<String> = (0..7).map(|index| format!("sb-{index}")).collect();
        for name in &names {
            world.create_strong(name);
        }
        for size in 1..=8 {
            let mut seen = Vec::new();
            let mut after = None;
            loop {
                let (found, last) = page(&world.state, &Filter::default(), after, size).await;
                assert!(found.len() <= size && !found.is_empty());
                seen.extend(found.into_iter().map(|sandbox| sandbox.name));
                after = last;
                if after.is_none() {
                    break;
                }
            }
            seen.sort();
            names.sort();
            assert_eq!(seen, names, "pages of {size}");
        }
    }

    #[tokio::test]
    async fn a_page_is_bounded_by_bytes() {
        let mut world = World::with_agent();
        for index in 0..70 {
            world.create_large(&format!("sb-{index}"), 60 * 1024);
        }
        let (found, last) = page(&world.state, &Filter::default(), None, 5000).await;
        assert!(last.is_some());
        let bytes: usize = found.iter().map(Message::encoded_len).sum();
        assert!((MAX_PAGE_BYTES..MAX_PAGE_BYTES + 100 * 1024).contains(&bytes), "{bytes}");
    }
}
