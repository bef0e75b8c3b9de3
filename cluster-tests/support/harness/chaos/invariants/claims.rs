//! I14: a warm instance has at most one owner, and never returns to the pool once it is claimed.

use std::collections::{HashMap, HashSet};

use sandkeeper_client::v1::{self, EventType};

use crate::chaos::record::{Action, Operation, Outcome};
use crate::chaos::violation::{Breach, Invariant};

/// The warm instances and their owners, according to the history.
#[derive(Debug, Default)]
pub struct Claims {
    unclaimed: HashSet<String>,
    /// The request ID and the revision of each instance's claim.
    owners: HashMap<String, (String, u64)>,
}

impl Claims {
    /// Follows an event.
    ///
    /// # Errors
    /// If it claims a sandbox that is not in a pool.
    pub fn event(&mut self, event: &v1::Event) -> Result<(), Breach> {
        let id = &event.sandbox_id;
        match event.r#type() {
            EventType::SandboxCreated if event.sandbox.as_ref().is_some_and(|sandbox| sandbox.warm) => {
                self.unclaimed.insert(id.clone());
            }
            EventType::SandboxTerminating | EventType::SandboxRemoved => {
                self.unclaimed.remove(id);
            }
            EventType::SandboxClaimed => {
                if !self.unclaimed.remove(id) {
                    let what =
                        format!("the sandbox is not in a pool; its owner is {:?}", self.owners.get(id));
                    return Err(Breach::new(Invariant::OneOwner, event, what));
                }
                self.owners.insert(id.clone(), (event.request_id.clone(), event.revision));
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks a response, once the history has reached its revision.
    ///
    /// # Errors
    /// If a create got an instance that is not its own, or a claimed instance is shown as warm.
    pub fn answer(&self, operation: &Operation) -> Result<(), Breach> {
        let (sandbox, what) = match (&operation.action, &operation.outcome) {
            (Action::Create { request_id, .. }, Outcome::Created { sandbox, .. }) => {
                match self.owners.get(&sandbox.sandbox_id) {
                    Some((owner, _)) if owner != request_id => (sandbox, format!("{owner} has claimed it")),
                    Some(_) if sandbox.warm => (sandbox, "it is still shown as warm".to_owned()),
                    None if sandbox.warm || sandbox.claimed => (sandbox, "no event claims it".to_owned()),
                    _ => return Ok(()),
                }
            }
            (Action::Get { .. }, Outcome::Sandbox { sandbox, at }) if sandbox.warm => {
                let claim = self.owners.get(&sandbox.sandbox_id).filter(|(_, revision)| revision <= at);
                let Some((owner, _)) = claim else { return Ok(()) };
                (sandbox, format!("it is warm again after {owner} has claimed it"))
            }
            _ => return Ok(()),
        };
        Err(Breach::of(Invariant::OneOwner, format!("{what}: {operation}")).about(&sandbox.sandbox_id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{created, event, linearizable, operation};
    use crate::chaos::record::Wanted;

    fn claim(revision: u64, id: &str, request: &str) -> v1::Event {
        v1::Event { request_id: request.into(), ..event(revision, EventType::SandboxClaimed, id) }
    }

    /// The request "one" has claimed the instance "x" at revision 3, and "plain" never was in a pool.
    fn history() -> Claims {
        let mut warm = created(2, "x");
        warm.sandbox.get_or_insert_default().warm = true;
        let mut claims = Claims::default();
        for event in [created(1, "plain"), warm, claim(3, "x", "one")] {
            assert_eq!(claims.event(&event), Ok(()));
        }
        claims
    }

    #[test]
    fn only_an_unclaimed_instance_can_be_claimed() {
        assert!(history().event(&claim(4, "x", "two")).is_err());
        assert!(history().event(&claim(4, "plain", "two")).is_err());
    }

    #[test]
    fn responses_agree_with_the_owner() {
        let sandbox = |warm| Box::new(v1::Sandbox { sandbox_id: "x".into(), warm, ..Default::default() });
        let create = |request: &str| {
            let action =
                Action::Create { namespace: "ns".into(), name: "n".into(), request_id: request.into() };
            history().answer(&operation(
                action,
                0,
                Outcome::Created { sandbox: sandbox(false), revision: 3, at: 3 },
            ))
        };
        assert!(create("one").is_ok() && create("two").is_err());
        let seen_warm = |at| {
            let action = Action::Get { wanted: Wanted::Id("x".into()), read: linearizable() };
            history().answer(&operation(action, 0, Outcome::Sandbox { sandbox: sandbox(true), at }))
        };
        assert!(seen_warm(2).is_ok() && seen_warm(3).is_err());
    }
}
