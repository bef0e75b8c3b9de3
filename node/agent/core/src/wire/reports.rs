//! Sandbox reports in their wire format.

use std::time::Duration;

use prost::Message as _;
use sandkeeper_agent_base::lease::LeaseTerms;
use sandkeeper_agent_base::spec::{EgressPlan, SandboxSpec, Size};
use sandkeeper_agent_base::table::{Kill, Phase, Sandbox, Save};
use sandkeeper_proto::v1;
use sandkeeper_transport::address::join_host_port;

use super::network;
use crate::plan::{Fence, Origin, Refusal, RefusalKind, State};

/// The most reports in one message: some 200 bytes each, far below what a message may hold.
const REPORTS_PER_MESSAGE: usize = 500;
/// The most bytes of reports in one message, not counting the last report. Adoptable sandboxes are described in full.
const BYTES_PER_MESSAGE: usize = 512 * 1024;

/// The report for one generation of a sandbox.
pub(crate) fn report(state: &State, sandbox_id: &str, generation: u64, host: &str) -> v1::SandboxReport {
    let absent = || v1::SandboxReport {
        sandbox_id: sandbox_id.to_owned(),
        generation,
        state: v1::SandboxState::Absent.into(),
        ..v1::SandboxReport::default()
    };
    let Some(sandbox) = state.table.get(sandbox_id) else { return absent() };
    if let Some(next) = sandbox.next()
        && next.spec.generation == generation
    {
        return describe(&state.fence, &Sandbox::creating(next.clone()), host);
    }
    // A terminate may have raised the sandbox's generation. All generations up to it are stopping until it is gone.
    let stopping = matches!(sandbox.phase, Phase::Stopping { .. })
        && (sandbox.order.spec.generation..=sandbox.generation).contains(&generation);
    if generation == sandbox.generation || stopping {
        v1::SandboxReport { generation, ..describe(&state.fence, sandbox, host) }
    } else {
        absent()
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

pub(super) fn lease(terms: LeaseTerms) -> v1::Lease {
    v1::Lease { length_millis: millis(terms.length), revision: terms.revision }
}

/// The response to a ping about `sandbox`.
pub(crate) fn pong(id: u64, sandbox: Option<&Sandbox>, is_delivered: bool) -> v1::Pong {
    let frozen = sandbox.is_some_and(Sandbox::is_frozen);
    let terms = sandbox.map(|Sandbox { order, expired, lease_over, egress, size, .. }| v1::SandboxTerms {
        generation: order.spec.generation,
        // Terms outlive the agent only once the shim has them. Without an expiry, a node confirms none of them.
        expire_time: order.expires_at.map_or(Some(0), |_| order.expire_time).filter(|_| is_delivered),
        lease: order.lease.map(lease),
        ended: *expired || *lease_over,
        frozen,
        egress_digest: if egress.is_outdated() { EgressPlan::UNKNOWN } else { egress.enforced },
        resources: limits(*size),
    });
    v1::Pong { id, terms }
}

fn describe(fence: &Fence, sandbox: &Sandbox, host: &str) -> v1::SandboxReport {
    let spec = &sandbox.order.spec;
    // The cluster has no record of an unlabelled sandbox, so its report carries the spec for an adoption.
    let (origin, adoptable) = match fence.origin(&spec.cluster_id) {
        Origin::Ours => (v1::SandboxOrigin::Ours, None),
        Origin::Unlabelled => (v1::SandboxOrigin::Unlabelled, Some(create_command(spec))),
        Origin::Other => (v1::SandboxOrigin::Other, None),
    };
    let (state, exit_code, reason) = match &sandbox.phase {
        Phase::Creating { .. } | Phase::Probing => {
            (v1::SandboxState::Creating, None, sandbox.waits_for.clone())
        }
        Phase::Running => (v1::SandboxState::Running, None, sandbox.save.failure().unwrap_or_default()),
        Phase::Ending { failure } => {
            let why = failure.clone().unwrap_or_else(|| "expired".to_owned());
            (v1::SandboxState::Stopping, None, why)
        }
        Phase::Stopping { .. } => (v1::SandboxState::Stopping, None, String::new()),
        Phase::Exited { exit_code, reason, .. } => (v1::SandboxState::Exited, *exit_code, reason.clone()),
        Phase::Failed(failure) => (v1::SandboxState::Failed, None, failure.reason.clone()),
    };
    let saved_memory = match &sandbox.phase {
        Phase::Exited { saved_memory: Some(memory), .. } => {
            Some(v1::SavedMemory { machine: memory.machine.clone(), key: memory.key.to_vec() })
        }
        _ => None,
    };
    v1::SandboxReport {
        sandbox_id: spec.sandbox_id.clone(),
        generation: sandbox.generation,
        state: state.into(),
        expires: sandbox.order.expires_at.is_some(),
        lease: sandbox.guarded.map(lease),
        lease_over: sandbox.lease_over,
        exit_code,
        reason: short(&reason),
        endpoints: endpoints(sandbox, host),
        expired: sandbox.expired,
        namespace: spec.namespace.clone(),
        name: spec.name.clone(),
        origin: origin.into(),
        spec: adoptable,
        elsewhere: matches!(&sandbox.phase, Phase::Failed(failure) if failure.elsewhere),
        frozen: sandbox.is_frozen(),
        idle_timeout_millis: sandbox.order.idle_timeout.map_or(0, millis),
        idle: sandbox.idle,
        keeps_probing: sandbox.keep_probing,
        not_ready: if sandbox.repeats_probe() { short(&sandbox.waits_for) } else { String::new() },
        memory_lost: matches!(&sandbox.phase, Phase::Failed(failure) if failure.memory_lost),
        saved_memory,
        egress_digest: sandbox.egress.enforced,
        resources: limits(spec.size()),
        reservation: reserved(spec),
        cause: cause(sandbox).into(),
    }
}

pub(super) fn endpoints(sandbox: &Sandbox, host: &str) -> Vec<String> {
    match sandbox.phase {
        Phase::Running => {
            sandbox.order.spec.published().map(|(_, port)| join_host_port(host, port)).collect()
        }
        _ => Vec::new(),
    }
}

fn cause(sandbox: &Sandbox) -> v1::SandboxCause {
    match (&sandbox.phase, sandbox.kill) {
        (_, Some(Kill::Evicted)) => v1::SandboxCause::Evicted,
        (_, Some(Kill::OutOfMemory)) => v1::SandboxCause::OutOfMemory,
        (Phase::Running, _) if matches!(sandbox.save, Save::Failed(_)) => v1::SandboxCause::SaveFailed,
        (Phase::Failed(failure), _) if failure.memory_consumed => v1::SandboxCause::MemoryConsumed,
        (Phase::Failed(failure), _) if failure.layer_lost => v1::SandboxCause::LayerLost,
        _ => v1::SandboxCause::Other,
    }
}

fn given(amount: u64) -> Option<i64> {
    i64::try_from(amount).ok().filter(|amount| *amount > 0)
}

/// The reservation as the leader has sent it, with both amounts set.
pub(super) fn reserved(spec: &SandboxSpec) -> Option<v1::Resources> {
    let amount = |amount: u64| Some(given(amount).unwrap_or(0));
    spec.reservation.map(|reserved| v1::Resources {
        cpu_millis: amount(reserved.cpu_millis),
        memory_bytes: amount(reserved.memory_bytes),
    })
}

fn limits(size: Size) -> Option<v1::Resources> {
    let limits = v1::Resources { cpu_millis: given(size.cpu_millis), memory_bytes: given(size.memory_bytes) };
    (limits != v1::Resources::default()).then_some(limits)
}

/// The command that would have created it.
fn create_command(spec: &SandboxSpec) -> v1::CreateCommand {
    v1::CreateCommand {
        traceparent: String::new(),
        sandbox_id: spec.sandbox_id.clone(),
        generation: spec.generation,
        namespace: spec.namespace.clone(),
        name: spec.name.clone(),
        create_timestamp: spec.create_timestamp,
        image: spec.image.clone(),
        cluster_image: spec.cluster_image.as_deref().and_then(|name| {
            let name = sandkeeper_agent_images::ImageName::parse(name).ok()?;
            Some(Box::new(v1::ClusterImage {
                namespace: name.owner()?.to_owned(),
                digest: name.digest()?.to_owned(),
            }))
        }),
        build: spec.build,
        command: spec.command.clone(),
        args: spec.args.clone(),
        envs: spec.envs.clone(),
        working_dir: spec.working_dir.clone(),
        exposed_ports: spec.ports.iter().map(|port| i32::from(*port)).collect(),
        resources: Some(limits(spec.size()).unwrap_or_default()),
        labels: spec.labels.clone(),
        network: network(spec.network).into(),
        host_ports: spec.published().map(|(port, host_port)| (port.into(), host_port.into())).collect(),
        read_only_root: spec.read_only_root,
        // It is already running, and has no expiry.
        ..v1::CreateCommand::default()
    }
}

/// The reports of a sandbox, and of the generation that waits for it.
pub(super) fn generations(
    fence: &Fence,
    sandbox: &Sandbox,
    host: &str,
) -> impl Iterator<Item = v1::SandboxReport> {
    let next = sandbox.next().map(|next| describe(fence, &Sandbox::creating(next.clone()), host));
    std::iter::once(describe(fence, sandbox, host)).chain(next)
}

/// The current table, split into messages.
pub(crate) fn inventory(state: &State, processed_sequence: u64, host: &str) -> Vec<v1::AgentMessage> {
    let all = state.table.iter().flat_map(|(_, sandbox)| generations(&state.fence, sandbox, host));
    let mut parts = in_parts(all);
    if parts.is_empty() {
        parts.push(Vec::new());
    }
    let term = state.fence.term;
    let last = parts.len() - 1;
    let to_message = |(part, sandboxes)| {
        let last = part == last;
        let part = part as u32;
        let inventory = v1::Inventory { term, processed_sequence, sandboxes, last, part };
        message(v1::agent_message::Body::Inventory(inventory))
    };
    parts.into_iter().enumerate().map(to_message).collect()
}

/// Splits change reports into messages. Only the last has the processed sequence, so the leader draws no conclusion
/// from a partial batch.
pub(crate) fn reports(
    term: u64,
    processed_sequence: u64,
    reports: Vec<v1::SandboxReport>,
) -> Vec<v1::AgentMessage> {
    let parts = in_parts(reports.into_iter());
    let count = parts.len();
    let to_message = |(part, reports)| {
        let processed_sequence = if part + 1 == count { processed_sequence } else { 0 };
        let reports = v1::SandboxReports { term, processed_sequence, reports };
        message(v1::agent_message::Body::Reports(reports))
    };
    parts.into_iter().enumerate().map(to_message).collect()
}

/// Splits reports into groups that each fit in a message.
pub(super) fn in_parts(reports: impl Iterator<Item = v1::SandboxReport>) -> Vec<Vec<v1::SandboxReport>> {
    let mut parts: Vec<Vec<_>> = Vec::new();
    let mut bytes = 0;
    for report in reports {
        let size = report.encoded_len();
        match parts.last_mut() {
            Some(part) if part.len() < REPORTS_PER_MESSAGE && bytes + size <= BYTES_PER_MESSAGE => {
                bytes += size;
                part.push(report);
            }
            _ => {
                bytes = size;
                parts.push(vec![report]);
            }
        }
    }
    parts
}

pub(crate) fn refusal(refusal: &Refusal) -> v1::AgentMessage {
    let kind = match refusal.kind {
        RefusalKind::Admission => v1::RefusalKind::Admission,
        RefusalKind::StaleTerm => v1::RefusalKind::StaleTerm,
        RefusalKind::StaleGeneration => v1::RefusalKind::StaleGeneration,
        RefusalKind::WrongIncarnation => v1::RefusalKind::WrongIncarnation,
        RefusalKind::NotOurs => v1::RefusalKind::NotOurs,
    };
    message(v1::agent_message::Body::Refusal(v1::Refusal {
        term: refusal.term,
        processed_sequence: refusal.sequence,
        sandbox_id: refusal.sandbox_id.clone(),
        generation: refusal.generation,
        kind: kind.into(),
        reason: short(&refusal.reason),
        sequence: refusal.sequence,
    }))
}

/// The longest reason that the cluster stores, in bytes. Images and registries can produce any length, and an oversized
/// message would break the session repeatedly.
const MAX_REASON_BYTES: usize = 1_024;

fn short(reason: &str) -> String {
    reason[..reason.floor_char_boundary(MAX_REASON_BYTES)].to_owned()
}

pub(crate) fn message(body: v1::agent_message::Body) -> v1::AgentMessage {
    v1::AgentMessage { body: Some(body) }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use sandkeeper_agent_base::capacity::Capacity;
    use sandkeeper_agent_base::ledger::Incarnation;
    use sandkeeper_agent_base::table::{Order, Table};

    use super::*;

    fn state(phases: &[(&str, u64, Phase)]) -> State {
        let mut table = Table::default();
        for (id, generation, phase) in phases {
            let spec = SandboxSpec {
                sandbox_id: (*id).to_owned(),
                generation: 1,
                cluster_id: "ours".to_owned(),
                ..SandboxSpec::default()
            };
            let order = Order {
                spec: Arc::new(spec),
                expires_at: None,
                expire_time: None,
                lease: None,
                heard: None,
                idle_timeout: None,
            };
            let sandbox = Sandbox::creating(order).in_phase(phase.clone());
            table.put(Sandbox { generation: *generation, ..sandbox });
        }
        let fence = Fence {
            incarnation: Incarnation { ledger_id: "ledger".to_owned(), start: 1 },
            cluster_id: Some("ours".to_owned()),
            term: 7,
            obeyed: 0,
            sessions: BTreeMap::new(),
            former: BTreeMap::new(),
        };
        State { fence, table, capacity: Capacity::default() }
    }

    #[test]
    fn all_generations_up_to_a_raised_one_are_reported_as_stopping() {
        let state = state(&[("a", 3, Phase::Stopping { creating: false, ended: false, next: None })]);
        let of = |generation| report(&state, "a", generation, "h").state();
        assert_eq!((1..=4).map(of).collect::<Vec<_>>(), {
            use v1::SandboxState::{Absent, Stopping};
            [Stopping, Stopping, Stopping, Absent]
        });
    }

    #[test]
    fn a_split_inventory_lists_each_sandbox_once_and_marks_its_last_part() {
        let names: Vec<_> = (0..1_001).map(|i| format!("s{i}")).collect();
        let phases: Vec<_> = names.iter().map(|name| (name.as_str(), 1, Phase::Running)).collect();
        let parts: Vec<_> = inventory(&state(&phases), 9, "h")
            .into_iter()
            .map(|message| match message.body {
                Some(v1::agent_message::Body::Inventory(inventory)) => inventory,
                other => panic!("{other:?}"),
            })
            .collect();
        let shape: Vec<_> = parts.iter().map(|p| (p.part, p.last, p.sandboxes.len())).collect();
        assert_eq!(shape, [(0, false, 500), (1, false, 500), (2, true, 1)]);
        assert!(parts.iter().all(|part| part.term == 7 && part.processed_sequence == 9));
        let empty = inventory(&state(&[]), 1, "h");
        assert_eq!(empty.len(), 1);
    }

    #[test]
    fn endpoints_are_host_and_port() {
        assert_eq!(join_host_port("10.0.0.1", 80), "10.0.0.1:80");
        assert_eq!(join_host_port("fe80::1", 80), "[fe80::1]:80");
        assert_eq!(join_host_port("worker", 80), "worker:80");
    }

    #[test]
    fn unlabelled_sandboxes_are_described_in_full_within_the_message_limit() {
        let mut state = state(&[]);
        for number in 0..20 {
            let spec = SandboxSpec {
                sandbox_id: format!("old-{number}"),
                args: vec!["x".repeat(60_000)],
                ..SandboxSpec::default()
            };
            let order = Order {
                spec: Arc::new(spec),
                expires_at: None,
                expire_time: None,
                lease: None,
                heard: None,
                idle_timeout: None,
            };
            state.table.put(Sandbox::creating(order).in_phase(Phase::Running));
        }
        let parts = inventory(&state, 1, "h");
        let sizes: Vec<_> = parts.iter().map(v1::AgentMessage::encoded_len).collect();
        assert!(sizes.iter().all(|size| *size < 1_000_000) && parts.len() < 5, "{sizes:?}");
        let report = report(&state, "old-7", 0, "h");
        assert_eq!(report.origin(), v1::SandboxOrigin::Unlabelled);
        assert_eq!(report.spec.unwrap().args[0].len(), 60_000);
    }

    #[test]
    fn a_reason_is_truncated_at_a_character_boundary() {
        assert_eq!(short("because"), "because");
        assert_eq!(short(&"\u{fc}".repeat(100_000)).len(), MAX_REASON_BYTES);
        assert_eq!(short(&format!("a{}", "\u{fc}".repeat(100_000))).len(), MAX_REASON_BYTES - 1);
    }
}
