//! Pools of connections, streams or bytes that all namespaces share.
//!
//! An eighth of a pool is reserved for operators. Of the rest, a namespace may hold at most as much as is still free.
//! One namespace alone therefore gets 7/16 of the pool, and shares shrink as more namespaces become busy.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The default limit on the tunnels of a control node, and on those of an agent.
pub const DEFAULT_MAX_TUNNELS: usize = 8_192;

/// One in this many units of a pool is reserved for operators.
const RESERVE: usize = 8;

/// Who asks for a part of a [`Pool`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    namespace: Option<Arc<str>>,
    is_operator: bool,
}

impl Claim {
    /// A user of a namespace. Users without a namespace share the empty name.
    pub fn namespace(namespace: &str) -> Self {
        Self { namespace: Some(namespace.into()), is_operator: false }
    }

    /// An operator, who may also use the reserve. Work in a namespace uses that namespace's share first. Other work
    /// may use everything that is free.
    pub fn operator(namespace: Option<&str>) -> Self {
        Self { namespace: namespace.map(Into::into), is_operator: true }
    }

    /// The namespace, unless the claim is an operator's.
    pub fn tenant(&self) -> Option<&str> {
        self.namespace.as_deref().filter(|_| !self.is_operator)
    }

    /// The namespace whose share it uses, also for an operator.
    pub fn share(&self) -> Option<&str> {
        self.namespace.as_deref()
    }

    /// Whether it may use the reserve.
    pub fn is_operator(&self) -> bool {
        self.is_operator
    }
}

/// A limit with a share for each namespace. Clones share the counts.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    size: usize,
    what: String,
    remedy: String,
    counts: Mutex<Counts>,
}

#[derive(Debug)]
struct Counts {
    /// The free units outside the reserve.
    free: usize,
    free_reserve: usize,
    held: HashMap<Arc<str>, usize>,
}

/// A part of a [`Pool`]. Dropping it frees that part.
#[derive(Debug)]
#[must_use]
pub struct Permit {
    pool: Pool,
    amount: usize,
    source: Source,
}

#[derive(Debug)]
enum Source {
    Share(Option<Arc<str>>),
    Reserve,
}

/// A pool has no capacity for a claim. The message names the limit, and says how to raise it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Full(String);

impl fmt::Display for Full {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Full {}

impl Pool {
    /// `what` reads like "watches of this node", and `remedy` like "raise `max_watches` on the node".
    pub fn new(size: usize, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        let free_reserve = size / RESERVE;
        let counts = Mutex::new(Counts { free: size - free_reserve, free_reserve, held: HashMap::new() });
        Self(Arc::new(Shared { size, what: what.into(), remedy: remedy.into(), counts }))
    }

    /// The tunnels of `host`, which is "control node" or "agent". Each takes two files, and a fifth of the open file
    /// limit is left for other uses.
    pub fn of_tunnels(host: &str, max_tunnels: usize, open_files: u64) -> Self {
        let fit = usize::try_from(open_files / 5 * 2).unwrap_or(usize::MAX);
        let setting = if fit < max_tunnels { "the open file limit (ulimit -n)" } else { "`max_tunnels`" };
        Self::new(
            max_tunnels.min(fit),
            format!("tunnels (commands, connections and log streams) of this {host}"),
            format!("raise {setting} on the {host}"),
        )
    }

    /// Takes one unit without waiting.
    ///
    /// # Errors
    /// If the claim's share is used up.
    pub fn take(&self, claim: &Claim) -> Result<Permit, Full> {
        self.take_many(claim, 1)
    }

    /// Takes `amount` units without waiting.
    ///
    /// # Errors
    /// If they exceed the claim's share.
    pub fn take_many(&self, claim: &Claim, amount: usize) -> Result<Permit, Full> {
        let mut counts = self.counts();
        let held = claim.namespace.as_ref().and_then(|name| counts.held.get(name)).copied().unwrap_or(0);
        let source = if held.saturating_add(amount) <= counts.free {
            counts.free -= amount;
            if let Some(name) = &claim.namespace {
                counts.held.insert(Arc::clone(name), held + amount);
            }
            Source::Share(claim.namespace.clone())
        } else if claim.is_operator && amount <= counts.free_reserve {
            counts.free_reserve -= amount;
            Source::Reserve
        } else {
            return Err(self.full(claim, held));
        };
        Ok(Permit { pool: self.clone(), amount, source })
    }

    fn full(&self, claim: &Claim, held: usize) -> Full {
        let Shared { size, what, remedy, .. } = &*self.0;
        let holder = match claim.namespace.as_deref().filter(|_| held > 0) {
            None => {
                return Full(format!("the limit of {size} {what} is reached; try again later, or {remedy}"));
            }
            Some("") => "callers without a namespace have reached their".to_owned(),
            Some(name) => format!("namespace {name} has reached its"),
        };
        Full(format!("{holder} share ({held}) of the limit of {size} {what}; close some, or {remedy}"))
    }

    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.0.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut counts = self.pool.counts();
        let Source::Share(namespace) = &self.source else {
            counts.free_reserve += self.amount;
            return;
        };
        counts.free += self.amount;
        if let Some(name) = namespace
            && let Some(held) = counts.held.get_mut(name)
        {
            *held -= self.amount;
            if *held == 0 {
                counts.held.remove(name);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(pool: &Pool, claim: &Claim) -> Vec<Permit> {
        std::iter::from_fn(|| pool.take(claim).ok()).collect()
    }

    #[test]
    fn each_namespace_leaves_a_share_for_the_next_and_none_gets_the_reserve() {
        let pool = Pool::new(64, "streams", "raise `streams`");
        let held = ["a", "b", "c", "d", "e", "f", "g"].map(|name| take_all(&pool, &Claim::namespace(name)));
        assert_eq!(held.each_ref().map(Vec::len), [28, 14, 7, 4, 2, 1, 0]);
        assert_eq!(
            pool.take(&Claim::namespace("a")).unwrap_err().to_string(),
            "namespace a has reached its share (28) of the limit of 64 streams; close some, or raise `streams`"
        );
        assert_eq!(take_all(&pool, &Claim::operator(Some("a"))).len(), 8);
        drop(held);
        assert!(pool.counts().held.is_empty());
        assert_eq!(take_all(&pool, &Claim::operator(Some("a"))).len(), 28 + 8);
        assert_eq!(take_all(&pool, &Claim::operator(None)).len(), 64);
    }

    #[test]
    fn a_low_open_file_limit_bounds_the_tunnels_and_is_named() {
        let pool = Pool::of_tunnels("agent", DEFAULT_MAX_TUNNELS, 1_000);
        let all = take_all(&pool, &Claim::operator(None));
        assert_eq!(all.len(), 400);
        assert!(pool.take(&Claim::namespace("a")).unwrap_err().to_string().contains("ulimit -n"));
    }
}
