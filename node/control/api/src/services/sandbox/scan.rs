//! Fills one page of a list of sandboxes from the candidates of the list index. The work for a page is bounded, so a rare
//! filter may get a short or empty page that is not the last.

use prost::Message;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Sandbox, SandboxId, StartOrder, StartPosition, State};
use tokio::task::yield_now;
use uuid::Uuid;

use crate::services::convert::sandbox as convert;
use crate::services::convert::sandbox::list::Filter;

/// A page ends with the sandbox that exceeds this size. gRPC clients accept 4 MiB by default.
pub(in crate::services) const MAX_PAGE_BYTES: usize = 3 * 1024 * 1024;
/// A page ends after about this many candidates that do not match.
const MAX_SKIPPED: usize = 16_384;
/// How many candidates are examined before yielding to other requests: a fraction of a millisecond.
const SCAN_STEP: usize = 2_048;

/// `P` is a position in the list.
struct Page<P> {
    sandboxes: Vec<v1::Sandbox>,
    positions: Vec<P>,
    /// The next page begins after this. `None` on the last page.
    next: Option<P>,
}

/// A page of a list by id.
pub(super) struct PageById {
    pub sandboxes: Vec<v1::Sandbox>,
    /// The next page begins after this. `None` on the last page.
    pub next: Option<SandboxId>,
}

/// A page of a list by start time.
pub(super) struct PageByStart {
    pub sandboxes: Vec<v1::Sandbox>,
    pub positions: v1::StartPage,
}

pub(super) async fn by_id(state: &State, filter: &Filter, after: Option<SandboxId>, size: usize) -> PageById {
    let listing = state.listing();
    let search = filter.search();
    let candidates = listing.by_id(&search, after.as_ref()).map(with_id);
    let page = fill(state, filter, Box::new(candidates), size, gap_between).await;
    PageById { sandboxes: page.sandboxes, next: page.next }
}

fn with_id(sandbox: &Sandbox) -> (&SandboxId, &Sandbox) {
    (&sandbox.id, sandbox)
}

pub(super) async fn by_start(state: &State, filter: &Filter, order: &StartOrder, size: usize) -> PageByStart {
    let listing = state.listing();
    let candidates = Box::new(listing.by_start(&filter.search(), order));
    let page = fill(state, filter, candidates, size, |_, _| None).await;
    let encode =
        |StartPosition { start_micros, id }| v1::StartPosition { start_micros, sandbox_id: id.to_string() };
    let start_micros = page.positions.iter().map(|position| position.start_micros).collect();
    let positions = v1::StartPage { start_micros, next: page.next.map(encode) };
    PageByStart { sandboxes: page.sandboxes, positions }
}

/// The caller sees the position at which a page ends, so it must not name a sandbox of another namespace or owner. After such a
/// sandbox, a page ends only where `gap` finds a neutral position between two candidates.
async fn fill<'a, P: Clone + Sync>(
    state: &State,
    filter: &Filter,
    candidates: Box<dyn Iterator<Item = (&'a P, &'a Sandbox)> + Send + 'a>,
    size: usize,
    gap: fn(&P, &P) -> Option<P>,
) -> Page<P> {
    let mut page = Page { sandboxes: Vec::new(), positions: Vec::new(), next: None };
    let mut bytes = 0;
    let mut previous: Option<(&P, &Sandbox)> = None;
    for (index, (position, sandbox)) in candidates.enumerate() {
        if index % SCAN_STEP == SCAN_STEP - 1 {
            yield_now().await;
        }
        let skipped = index - page.sandboxes.len();
        if let Some((before, examined)) = previous
            && skipped >= MAX_SKIPPED
        {
            page.next = if filter.covers(examined) { Some(before.clone()) } else { gap(before, position) };
            if page.next.is_some() {
                break;
            }
        }
        previous = Some((position, sandbox));
        if !filter.matches(sandbox) {
            continue;
        }
        if page.sandboxes.len() >= size || bytes >= MAX_PAGE_BYTES {
            page.next = page.positions.last().cloned();
            break;
        }
        let wire = convert::sandbox(sandbox, state);
        bytes += wire.encoded_len();
        page.sandboxes.push(wire);
        page.positions.push(position.clone());
    }
    page
}

/// An id from `before` up to but excluding `after` that reveals only the first two bytes of `before`.
fn gap_between(before: &SandboxId, after: &SandboxId) -> Option<SandboxId> {
    let round_up = |bits: u128| bits | u128::MAX >> 16;
    let rounded = match before {
        SandboxId::Fast(bytes) => SandboxId::Fast(round_up(u128::from_be_bytes(*bytes)).to_be_bytes()),
        SandboxId::Strong(uuid) => SandboxId::Strong(Uuid::from_u128(round_up(uuid.as_u128()))),
        SandboxId::Adopted(_) => return None,
    };
    (rounded < *after).then_some(rounded)
}

#[cfg(test)]
mod tests;
