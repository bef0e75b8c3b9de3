//! Actions as text, for logs and test scripts.

use std::fmt;
use std::time::Duration;

use super::{Action, PlanSource};

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Track { session } => write!(f, "track session {session}"),
            Self::Forget { session } => write!(f, "forget session {session}"),
            Self::Welcomed { session } => write!(f, "session {session} is welcomed"),
            Self::Processed { session, sequence } => {
                write!(f, "session {session} is processed up to {sequence}")
            }
            Self::Join { cluster_id } => write!(f, "ledger: join cluster {cluster_id}"),
            Self::Rehome { cluster_id } => write!(f, "ledger: move to cluster {cluster_id}"),
            Self::RaiseTerm { term } => write!(f, "ledger: raise term to {term}"),
            Self::Obey { session } => write!(f, "obey session {session}"),
            Self::Put(sandbox) => write!(f, "table: put {sandbox}"),
            Self::Drop { sandbox_id } => write!(f, "table: drop {sandbox_id}"),
            Self::Create(order) => {
                write!(f, "runtime: create {} generation {}", order.spec.sandbox_id, order.spec.generation)
            }
            Self::GiveUp { sandbox_id } => write!(f, "runtime: cancel the start of {sandbox_id}"),
            Self::Probe { order, until } => {
                let until = until.map_or("ready".to_owned(), |until| until.0.to_string());
                write!(f, "probe {} until {until}", order.spec.sandbox_id)
            }
            Self::End { sandbox_id, grace } => write!(f, "runtime: end {sandbox_id}{}", Within(*grace)),
            Self::Remove { sandbox_id, grace, shut_down } => {
                let verb = if *shut_down { "shut down and remove" } else { "remove" };
                write!(f, "runtime: {verb} {sandbox_id}{}", Within(*grace))
            }
            Self::Instruct { sandbox_id, expires_at, lease } => {
                let end = expires_at.map_or("never".to_owned(), |at| at.0.to_string());
                let lease = lease.map_or("no lease".to_owned(), |lease| lease.to_string());
                write!(f, "runtime: instruct {sandbox_id}: expires {end}, {lease}")
            }
            Self::Resize(spec) => {
                write!(
                    f,
                    "runtime: resize {} to {}m and {} bytes",
                    spec.sandbox_id, spec.cpu_millis, spec.memory_bytes
                )
            }
            Self::SetEgress { sandbox_id, plan, .. } => {
                write!(f, "runtime: give {sandbox_id} the egress rules {:x}", plan.digest)
            }
            Self::SetFrozen { sandbox_id, frozen: true, .. } => write!(f, "runtime: freeze {sandbox_id}"),
            Self::SetFrozen { sandbox_id, frozen: false, .. } => write!(f, "runtime: thaw {sandbox_id}"),
            Self::Save { sandbox_id, .. } => write!(f, "runtime: save {sandbox_id}"),
            Self::CountIdle { sandbox_id, count: Some(count) } => {
                write!(f, "count the idle time of {sandbox_id} up to {:?}", count.timeout)
            }
            Self::CountIdle { sandbox_id, count: None } => write!(f, "stop the idle count of {sandbox_id}"),
            Self::Adopt { sandbox_id, cluster_id } => {
                write!(f, "runtime: label {sandbox_id} with cluster {cluster_id}")
            }
            Self::Report { sandbox_id, generation } => {
                write!(f, "report {sandbox_id} generation {generation}")
            }
            Self::Refuse(refusal) => write!(
                f,
                "refuse command {} of session {} about {:?} generation {}: {:?}: {}",
                refusal.sequence,
                refusal.session,
                refusal.sandbox_id,
                refusal.generation,
                refusal.kind,
                refusal.reason
            ),
            Self::Inventory { session } => write!(f, "send the inventory to session {session}"),
            Self::Summary { session, .. } => write!(f, "send a summary to session {session}"),
            Self::ApplyVolumePlan { source: PlanSource { session, term, sequence }, .. } => {
                write!(f, "volumes: apply plan {sequence} of session {session} in term {term}")
            }
            Self::KeepLayer { sandbox_id, generation } => {
                write!(f, "runtime: keep layer {generation} of {sandbox_id}")
            }
            Self::ApplyLayerPlan(plan) => write!(f, "runtime: keep only {} layers", plan.layers.len()),
            Self::Close { session, reason } => write!(f, "close session {session}: {reason}"),
        }
    }
}

/// A grace period, if it is not the agent's own.
struct Within(Option<Duration>);

impl fmt::Display for Within {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |grace| write!(f, " within {grace:?}"))
    }
}
