//! The short form of an inventory: a digest of the steady sandboxes, and reports of all others.

use std::collections::BTreeSet;

use sandkeeper_agent_base::spec::EgressPlan;
use sandkeeper_agent_base::table::{Phase, Sandbox, Save};
use sandkeeper_proto::summary::canonical_bytes;
use sandkeeper_proto::v1;

use super::reports::{endpoints, generations, in_parts, inventory, lease, message, millis, reserved};
use crate::plan::{Fence, Origin, State};

/// The summary of the current table, or its inventory if the reports do not fit into one message.
pub(crate) fn summary(
    state: &State,
    processed_sequence: u64,
    named: &BTreeSet<String>,
    host: &str,
) -> Vec<v1::AgentMessage> {
    let mut steady = Vec::with_capacity(state.table.len());
    let mut listed = Vec::new();
    for sandbox in state.table.unordered() {
        if is_steady(&state.fence, sandbox) && !named.contains(&sandbox.order.spec.sandbox_id) {
            steady.push(describe(sandbox, host));
        } else {
            listed.push(sandbox);
        }
    }
    listed.sort_unstable_by_key(|sandbox| &sandbox.order.spec.sandbox_id);
    let mut parts = in_parts(listed.into_iter().flat_map(|sandbox| generations(&state.fence, sandbox, host)));
    if parts.len() > 1 {
        return inventory(state, processed_sequence, host);
    }
    vec![message(v1::agent_message::Body::InventorySummary(v1::InventorySummary {
        term: state.fence.term,
        processed_sequence,
        sandboxes: parts.pop().unwrap_or_default(),
        steady_digest: blake3::hash(&canonical_bytes(steady)).as_bytes().to_vec(),
    }))]
}

/// Whether [`describe`] says all that a leader needs to know about a sandbox.
fn is_steady(fence: &Fence, sandbox: &Sandbox) -> bool {
    let Sandbox { order, freeze, egress, .. } = sandbox;
    let runs = sandbox.phase == Phase::Running && fence.origin(&order.spec.cluster_id) == Origin::Ours;
    let has_news = sandbox.idle || !sandbox.waits_for.is_empty() || sandbox.save != Save::NotStarted;
    // A restart loses the recorded expiry time and the digest of the egress plan.
    let knows_terms =
        order.expires_at.is_some() == order.expire_time.is_some() && egress.enforced != EgressPlan::UNKNOWN;
    let is_changing = sandbox.guarded != order.lease
        || freeze.pending.is_some()
        || freeze.wanted != freeze.frozen
        || egress.is_outdated();
    runs && !has_news && knows_terms && !is_changing
}

fn describe(sandbox: &Sandbox, host: &str) -> v1::SteadySandbox {
    let order = &sandbox.order;
    v1::SteadySandbox {
        sandbox_id: order.spec.sandbox_id.clone(),
        generation: sandbox.generation,
        endpoints: endpoints(sandbox, host),
        expire_time: order.expire_time,
        lease: sandbox.guarded.map(lease),
        frozen: sandbox.is_frozen(),
        idle_timeout_millis: order.idle_timeout.map_or(0, millis),
        keeps_probing: sandbox.keep_probing,
        egress_digest: sandbox.egress.enforced,
        cpu_millis: order.spec.cpu_millis,
        memory_bytes: order.spec.memory_bytes,
        reservation: reserved(&order.spec),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::time::Duration;

    use sandkeeper_agent_base::boottime::BootTime;
    use sandkeeper_agent_base::capacity::Capacity;
    use sandkeeper_agent_base::lease::LeaseTerms;
    use sandkeeper_agent_base::ledger::Incarnation;
    use sandkeeper_agent_base::spec::{Reservation, SandboxSpec};
    use sandkeeper_agent_base::table::{Order, Table};

    use super::*;

    const LEASE: Option<LeaseTerms> = Some(LeaseTerms { length: Duration::from_secs(30), revision: 4 });

    type Change = fn(&mut Sandbox);

    fn running(id: &str) -> Sandbox {
        let spec = SandboxSpec {
            sandbox_id: id.into(),
            generation: 1,
            cluster_id: "ours".into(),
            ..SandboxSpec::default()
        };
        let spec = Arc::new(spec);
        let order =
            Order { spec, expires_at: None, expire_time: None, lease: None, heard: None, idle_timeout: None };
        Sandbox::creating(order).in_phase(Phase::Running)
    }

    fn respond(sandboxes: impl IntoIterator<Item = Sandbox>, named: &[&str]) -> v1::agent_message::Body {
        let mut table = Table::default();
        sandboxes.into_iter().for_each(|sandbox| table.put(sandbox));
        let fence = Fence {
            incarnation: Incarnation { ledger_id: "ledger".into(), start: 1 },
            cluster_id: Some("ours".into()),
            term: 7,
            obeyed: 0,
            sessions: BTreeMap::new(),
            former: BTreeMap::new(),
        };
        let named = named.iter().map(|id| (*id).to_owned()).collect();
        summary(&State { fence, table, capacity: Capacity::default() }, 9, &named, "h")
            .remove(0)
            .body
            .unwrap()
    }

    /// The summary of the sandboxes "a" and "b", after a change of "b".
    fn after(change: Change, named: &[&str]) -> v1::InventorySummary {
        let mut changed = running("b");
        change(&mut changed);
        match respond([running("a"), changed], named) {
            v1::agent_message::Body::InventorySummary(summary) => summary,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_digest_covers_every_term_of_a_steady_sandbox() {
        let changes: [Change; 13] = [
            |_| {},
            |sandbox| *sandbox = running("c"),
            |sandbox| sandbox.generation = 2,
            |sandbox| Arc::make_mut(&mut sandbox.order.spec).ports = vec![80],
            |sandbox| {
                sandbox.order.expires_at = Some(BootTime(1));
                sandbox.order.expire_time = Some(5);
            },
            |sandbox| {
                sandbox.order.lease = LEASE;
                sandbox.guarded = LEASE;
            },
            |sandbox| {
                sandbox.freeze.wanted = true;
                sandbox.freeze.frozen = true;
            },
            |sandbox| sandbox.order.idle_timeout = Some(Duration::from_secs(1)),
            |sandbox| sandbox.keep_probing = true,
            |sandbox| sandbox.egress.enforced = 77,
            |sandbox| Arc::make_mut(&mut sandbox.order.spec).cpu_millis = 100,
            |sandbox| Arc::make_mut(&mut sandbox.order.spec).memory_bytes = 100,
            |sandbox| Arc::make_mut(&mut sandbox.order.spec).reservation = Some(Reservation::default()),
        ];
        let summaries = changes.map(|change| after(change, &[]));
        assert!(summaries.iter().all(|summary| summary.sandboxes.is_empty()), "{summaries:?}");
        let digests: BTreeSet<_> = summaries.iter().map(|summary| &summary.steady_digest).collect();
        assert_eq!(digests.len(), changes.len());
    }

    #[test]
    fn a_sandbox_that_is_named_or_not_steady_is_reported_in_full() {
        let named = after(|_| {}, &["b", "absent"]);
        assert_eq!((named.term, named.processed_sequence, named.sandboxes.len()), (7, 9, 1));
        let changes: [Change; 10] = [
            |sandbox| sandbox.phase = Phase::Probing,
            |sandbox| Arc::make_mut(&mut sandbox.order.spec).cluster_id.clear(),
            |sandbox| sandbox.idle = true,
            |sandbox| sandbox.waits_for = "its probe fails".into(),
            |sandbox| sandbox.save = Save::Failed("no space".into()),
            |sandbox| sandbox.order.expires_at = Some(BootTime(1)),
            |sandbox| sandbox.egress.enforced = EgressPlan::UNKNOWN,
            |sandbox| sandbox.egress.is_changing = true,
            |sandbox| sandbox.order.lease = LEASE,
            |sandbox| sandbox.freeze.wanted = true,
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let summary = after(change, &[]);
            assert!(summary.sandboxes.iter().map(|report| &report.sandbox_id).eq(["b"]), "change {index}");
            assert_eq!(summary.steady_digest, named.steady_digest, "change {index}");
        }
    }

    #[test]
    fn the_digest_does_not_depend_on_the_order_of_the_table() {
        let all = || (0..100).map(|index| running(&format!("s{index}")));
        assert_eq!(respond(all(), &[]), respond(all().rev(), &[]));
    }

    #[test]
    fn reports_that_exceed_one_message_are_sent_as_an_inventory() {
        let probing = |count| (0..count).map(|index| running(&format!("s{index}")).in_phase(Phase::Probing));
        assert!(matches!(respond(probing(500), &[]), v1::agent_message::Body::InventorySummary(_)));
        assert!(matches!(respond(probing(501), &[]), v1::agent_message::Body::Inventory(_)));
    }
}
