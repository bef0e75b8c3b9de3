//! The allowances of all limited principals.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_statemachine::{Credential, Label, Principal, Role};
use tokio::time::Instant;

use super::allowance::Allowance;
use crate::config::UserLimits;
use crate::metrics::Metrics;

/// The most principals with an allowance of their own. Further ones share one.
pub(super) const MAX_PRINCIPALS: usize = 16_384;
/// The shortest time between two searches for unused allowances.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// A gateway has one key for each namespace. Whom it claims to act for is not part of the key.
#[derive(PartialEq, Eq, Hash)]
struct Key {
    credential: Discriminant<Credential>,
    role: Role,
    namespace: Option<Label>,
    name: String,
}

pub(super) struct Table {
    limits: UserLimits,
    metrics: Arc<Metrics>,
    entries: Mutex<Entries>,
    overflow: Arc<Allowance>,
}

struct Entries {
    allowances: HashMap<Key, Arc<Allowance>>,
    next_sweep: Instant,
}

impl Table {
    pub(super) fn new(limits: UserLimits, metrics: Arc<Metrics>) -> Self {
        Self {
            limits,
            overflow: Arc::new(Allowance::new(limits, Arc::clone(&metrics))),
            metrics,
            entries: Mutex::new(Entries { allowances: HashMap::new(), next_sweep: Instant::now() }),
        }
    }

    /// The allowance of `principal`, or `None` if it is unlimited.
    pub(super) fn allowance(&self, principal: &Principal) -> Option<Arc<Allowance>> {
        if matches!(principal.role, Role::Admin | Role::Operator) {
            return None;
        }
        let key = Key {
            credential: discriminant(&principal.credential),
            role: principal.role,
            namespace: principal.namespace.clone(),
            name: principal.name.to_string(),
        };
        let mut entries = self.entries.lock();
        if let Some(allowance) = entries.allowances.get(&key) {
            return Some(Arc::clone(allowance));
        }
        let now = Instant::now();
        if entries.allowances.len() >= MAX_PRINCIPALS && now >= entries.next_sweep {
            entries.next_sweep = now + SWEEP_INTERVAL;
            entries
                .allowances
                .retain(|_, allowance| Arc::strong_count(allowance) > 1 || !allowance.is_unused());
        }
        if entries.allowances.len() >= MAX_PRINCIPALS {
            return Some(Arc::clone(&self.overflow));
        }
        let allowance = Arc::new(Allowance::new(self.limits, Arc::clone(&self.metrics)));
        entries.allowances.insert(key, Arc::clone(&allowance));
        Some(allowance)
    }
}
