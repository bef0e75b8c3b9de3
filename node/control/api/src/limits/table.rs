//! The allowances of all limited principals.

use std::collections::HashMap;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sandkeeper_control_metrics::Metrics;
use sandkeeper_control_settings::{Reloadable, UserLimits};
use sandkeeper_statemachine::{Credential, Label, Owner, Principal, Role};
use tokio::time::Instant;

use super::allowance::Allowance;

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
    limits: Reloadable<UserLimits>,
    metrics: Arc<Metrics>,
    entries: Mutex<Entries>,
}

struct Entries {
    /// The limits that these allowances have.
    limits: UserLimits,
    allowances: HashMap<Key, Arc<Allowance>>,
    overflow: Arc<Allowance>,
    next_sweep: Instant,
}

impl Entries {
    fn new(limits: UserLimits, metrics: &Arc<Metrics>) -> Self {
        let overflow = Arc::new(Allowance::new(limits, Arc::clone(metrics)));
        Self { limits, allowances: HashMap::new(), overflow, next_sweep: Instant::now() }
    }
}

impl Table {
    pub(super) fn new(limits: Reloadable<UserLimits>, metrics: Arc<Metrics>) -> Self {
        Self { entries: Mutex::new(Entries::new(limits.get(), &metrics)), limits, metrics }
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
            // Further logins give a subject no further allowance.
            name: principal.subject.as_ref().map_or(&*principal.name, Owner::id).to_owned(),
        };
        let mut entries = self.entries.lock();
        let limits = self.limits.get();
        // Calls in progress keep their old allowances, and do not count against the new ones.
        if limits != entries.limits {
            *entries = Entries::new(limits, &self.metrics);
        }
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
            return Some(Arc::clone(&entries.overflow));
        }
        let allowance = Arc::new(Allowance::new(limits, Arc::clone(&self.metrics)));
        entries.allowances.insert(key, Arc::clone(&allowance));
        Some(allowance)
    }
}
