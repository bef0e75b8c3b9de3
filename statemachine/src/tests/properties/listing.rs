//! The list index finds exactly what a scan of the records finds.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::*;

pub(super) fn check_listing(state: &State) {
    let mut newest: Vec<_> = state.sandboxes().collect();
    newest.sort_by_key(|sandbox| Reverse(sandbox.start_micros()));
    assert_eq!(state.listing().newest().collect::<Vec<_>>(), newest);
    for phase in Phase::ALL {
        let search = Search { conditions: vec![vec![Facet::phase(*phase)]], ..Search::default() };
        check(state, &search, |sandbox| sandbox.status.phase_name() == phase.as_str());
    }
    let search = Search { conditions: vec![vec![Facet::SUSPENDED]], ..Search::default() };
    check(state, &search, |sandbox| sandbox.status.phase_name() == "SUSPENDED");
    let labels: BTreeSet<_> = state.sandboxes().flat_map(|sandbox| sandbox.status.labels.iter()).collect();
    for (key, value) in labels {
        let conditions = vec![vec![Facet::label(key, value).unwrap()]];
        let search = Search { conditions, ..Search::default() };
        check(state, &search, |sandbox| sandbox.status.labels.get(key) == Some(value));
    }
    for agent in state.sandboxes().filter_map(Sandbox::current_agent).collect::<BTreeSet<_>>() {
        let search = Search { agent: Some(agent.clone()), ..Search::default() };
        let holds = |sandbox: &Sandbox| sandbox.status.held.iter().any(|held| held.agent == *agent);
        check(state, &search, |sandbox| sandbox.current_agent() == Some(agent) || holds(sandbox));
    }
}

/// Checks the list by id, and both lists by start time of each namespace.
fn check(state: &State, search: &Search, matches: impl Fn(&Sandbox) -> bool) {
    let listing = state.listing();
    let expected: Vec<_> = state.sandboxes().filter(|sandbox| matches(sandbox)).collect();
    assert_eq!(listing.by_id(search, None).collect::<Vec<_>>(), expected, "{search:?}");
    if search.agent.is_some() {
        return;
    }
    for namespace in state.namespaces() {
        let own = expected.iter().filter(|sandbox| sandbox.spec.name.namespace == namespace);
        let mut positions: Vec<_> = own
            .map(|sandbox| StartPosition { start_micros: sandbox.start_micros(), id: sandbox.id.clone() })
            .collect();
        positions.sort();
        let search = Search { namespace: Some(namespace), ..search.clone() };
        for newest_first in [true, false] {
            let order = StartOrder { newest_first, after: positions.first().cloned(), since_micros: 0 };
            let found: Vec<_> = listing.by_start(&search, &order).map(|(at, _)| at.clone()).collect();
            assert_eq!(found, positions.get(1..).unwrap_or_default(), "{search:?} {order:?}");
            positions.reverse();
        }
    }
}
