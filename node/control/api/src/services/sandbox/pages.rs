//! List pagination. All pages of a list come from one revision.
//!
//! A page token names the revision, the filter and the last sandbox of its page. The state of that revision
//! is kept for a while (a clone is O(1)). Once it is dropped, the caller must restart the list.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_async::discard;
use sandkeeper_statemachine::{Rejection, Revision, SandboxId, State};
use tokio::time::Instant;

use crate::services::convert::invalid;

/// The maximum number of states kept for later pages. Each pins only the records that have changed since.
const MAX_STATES: usize = 512;
/// How long after its last page a state is kept.
const KEEP: Duration = Duration::from_mins(1);
/// The version of the token format.
const VERSION: u8 = 1;
/// version, revision, filter, checksum.
const FIXED_BYTES: usize = 1 + 8 + 4 + 4;

/// The position at which a list continues.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PageToken {
    /// The revision of all pages of the list.
    pub revision: Revision,
    /// A checksum of the filter, which ties the token to one list.
    pub filter: u32,
    /// The last sandbox of the previous page.
    pub last: SandboxId,
}

impl PageToken {
    /// The token as text: hex of version, revision, filter, id, checksum.
    pub(crate) fn encode(&self) -> String {
        let mut bytes = vec![VERSION];
        bytes.extend(self.revision.to_be_bytes());
        bytes.extend(self.filter.to_be_bytes());
        bytes.extend(self.last.to_string().bytes());
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        hex::encode(bytes)
    }

    /// Decodes a token of a list with this filter.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the token is invalid.
    pub(crate) fn decode(text: &str, filter: u32) -> Result<Self, Rejection> {
        let bad = || invalid("page_token", "is not a token returned by a list call");
        let token = Self::parse(text).ok_or_else(bad)?;
        if token.filter != filter {
            return Err(invalid("page_token", "belongs to a list with a different filter"));
        }
        Ok(token)
    }

    fn parse(text: &str) -> Option<Self> {
        // The longest id has 63 bytes.
        if text.len() > 2 * (FIXED_BYTES + 64) {
            return None;
        }
        let bytes = hex::decode(text).ok()?;
        let (body, checksum) = bytes.split_last_chunk::<4>()?;
        if bytes.len() < FIXED_BYTES || crc32fast::hash(body) != u32::from_be_bytes(*checksum) {
            return None;
        }
        let (version, rest) = body.split_first()?;
        let (revision, rest) = rest.split_first_chunk::<8>()?;
        let (filter, id) = rest.split_first_chunk::<4>()?;
        let last = std::str::from_utf8(id).ok()?.parse().ok()?;
        let revision = u64::from_be_bytes(*revision);
        let filter = u32::from_be_bytes(*filter);
        (*version == VERSION).then_some(Self { revision, filter, last })
    }
}

/// The states of unfinished lists.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    states: Mutex<VecDeque<Kept>>,
}

#[derive(Debug)]
struct Kept {
    state: State,
    /// The namespace of the list. Empty for a list of all namespaces.
    namespace: String,
    until: Instant,
}

impl Pages {
    /// Keeps a state for later pages. At the limit, the namespace with the most states loses its oldest.
    pub(crate) fn keep(&self, state: &State, namespace: &str, now: Instant) {
        let mut states = self.states.lock();
        let is_same = |kept: &Kept| kept.state.revision() == state.revision() && kept.namespace == namespace;
        states.retain(|kept| !is_same(kept));
        drop_expired(&mut states, now);
        if states.len() >= MAX_STATES {
            let mut counts: HashMap<&str, usize> = HashMap::new();
            for kept in states.iter() {
                *counts.entry(&kept.namespace).or_default() += 1;
            }
            let most = counts.values().max();
            let oldest = states.iter().position(|kept| counts.get(kept.namespace.as_str()) == most);
            discard(states.remove(oldest.unwrap_or(0)));
        }
        states.push_back(Kept {
            state: state.without_requests(),
            namespace: namespace.to_owned(),
            until: now + KEEP,
        });
    }

    /// The state of a revision, if it is still kept.
    pub(crate) fn get(&self, revision: Revision, now: Instant) -> Option<State> {
        let states = self.states.lock();
        let kept = states.iter().find(|kept| kept.state.revision() == revision && kept.until > now);
        kept.map(|kept| kept.state.clone())
    }

    /// Drops the expired states.
    pub(crate) fn sweep(&self, now: Instant) {
        drop_expired(&mut self.states.lock(), now);
    }
}

/// A state may be the last owner of every record that has changed since, so it is freed off the async runtime.
fn drop_expired(states: &mut VecDeque<Kept>, now: Instant) {
    if states.iter().any(|kept| kept.until <= now) {
        let (live, expired): (VecDeque<_>, _) = states.drain(..).partition(|kept| kept.until > now);
        *states = live;
        discard(expired);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use sandkeeper_statemachine::{Command, DecisionContext, Draft, Request, Timestamp};

    use super::*;

    fn token() -> PageToken {
        PageToken { revision: 71, filter: 9, last: "e4b85f2f7d8fb1918a47168a87c62761".parse().unwrap() }
    }

    #[test]
    fn a_token_round_trips_and_is_tied_to_its_list() {
        let text = token().encode();
        assert_eq!(PageToken::decode(&text, 9).unwrap(), token());
        assert!(PageToken::decode(&text, 8).is_err(), "another filter");
        for id in ["67e55044-10b1-426f-9247-bb680e5fe0c8", "legacy-web", &"x".repeat(63)] {
            let token = PageToken { last: id.parse().unwrap(), ..token() };
            assert_eq!(PageToken::decode(&token.encode(), 9).unwrap(), token);
        }
    }

    #[test]
    fn a_changed_token_is_refused() {
        let text = token().encode();
        for at in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[at] = if changed[at] == b'0' { b'1' } else { b'0' };
            let changed = String::from_utf8(changed).unwrap();
            assert!(PageToken::decode(&changed, 9).is_err(), "{changed}");
        }
        for bad in ["", "zz", "0", &text[2..], &format!("{text}00"), &"0".repeat(100_000), "üü"] {
            assert!(PageToken::decode(bad, 9).is_err(), "{bad}");
        }
    }

    proptest! {
        #[test]
        fn arbitrary_tokens_do_not_panic(text in ".{0,200}", hex in "[0-9a-f]{0,200}") {
            let _ = PageToken::decode(&text, 0);
            let _ = PageToken::decode(&hex, 0);
        }
    }

    struct NoUuids;
    impl DecisionContext for NoUuids {
        fn new_uuid(&mut self) -> uuid::Uuid {
            uuid::Uuid::nil()
        }
    }

    /// A state of revision 1.
    fn state() -> State {
        let command = Command::CreateCluster { cluster_id: uuid::Uuid::nil(), cluster_version: 1 };
        let mut draft = Draft::new(State::new(), Timestamp(1));
        let actor = sandkeeper_statemachine::Actor::Leader;
        draft.decide(&Request { actor, id: None, command }, &mut NoUuids).unwrap();
        draft.seal(1).1
    }

    #[test]
    fn states_are_kept_for_a_while_and_bounded() {
        let pages = Pages::default();
        let now = Instant::now();
        pages.keep(&State::new(), "a", now);
        pages.keep(&state(), "a", now);
        assert_eq!(pages.get(1, now).unwrap().revision(), 1);
        assert_eq!(pages.get(0, now).unwrap().revision(), 0);
        assert!(pages.get(2, now).is_none());
        pages.keep(&state(), "a", now + KEEP / 2);
        assert_eq!(pages.states.lock().len(), 2, "one for each revision");
        assert!(pages.get(0, now + KEEP).is_none());
        assert!(pages.get(1, now + KEEP).is_some());
        pages.sweep(now + KEEP * 2);
        assert!(pages.states.lock().is_empty());
    }

    #[test]
    fn a_namespace_with_many_lists_expires_only_its_own() {
        let pages = Pages::default();
        let now = Instant::now();
        pages.keep(&state(), "quiet", now);
        let busy = || Kept { state: State::new(), namespace: "busy".to_owned(), until: now + KEEP };
        pages.states.lock().extend(std::iter::repeat_with(busy).take(MAX_STATES - 1));
        pages.keep(&State::new(), "other", now);
        assert_eq!(pages.states.lock().len(), MAX_STATES);
        assert!(pages.get(1, now).is_some());
    }

    #[test]
    fn fuzz_page_tokens() {
        let text = token().encode();
        let without_checksum = hex::decode(&text[..text.len() - 8]).unwrap();
        test_fuzz::fuzz!("page tokens", [without_checksum, text.into_bytes()], |bytes: &[u8]| {
            let checked = bytes.iter().copied().chain(crc32fast::hash(bytes).to_be_bytes());
            let hex = checked.map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
            let token = PageToken::parse(&String::from_utf8_lossy(bytes)).or_else(|| PageToken::parse(&hex));
            token
                .inspect(|token| assert_eq!(PageToken::parse(&token.encode()).as_ref(), Some(token)))
                .is_some()
        });
    }
}
