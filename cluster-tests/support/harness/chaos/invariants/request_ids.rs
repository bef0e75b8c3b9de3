//! I6: the same request ID returns the same sandbox, from any node and on every retry.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use sandkeeper_client::v1::{self, EventType};

use crate::chaos::record::{Action, JOBS, Operation, Outcome};
use crate::chaos::violation::{Breach, Invariant};

/// The prefix of request IDs of batches, which create several sandboxes.
pub const BATCH: &str = "b-";

/// The results of requests.
#[derive(Debug, Default)]
pub struct RequestIds {
    /// The sandbox created according to the history, by namespace and request ID.
    made: HashMap<(String, String), (String, u64)>,
    /// The sandboxes in the response, by namespace and request ID.
    answered: HashMap<(String, String), Vec<String>>,
}

impl RequestIds {
    /// The sandbox that a request created, according to the history.
    pub fn made_by(&self, namespace: &str, request_id: &str) -> Option<&String> {
        self.made.get(&(namespace.to_owned(), request_id.to_owned())).map(|(id, _)| id)
    }

    /// Checks a rejection after a delay. A request must not conflict with its own sandbox, and the retry of a
    /// successful request must not be rejected like a new one. The campaign retries only within the request retention.
    ///
    /// # Errors
    /// If the request succeeded but was rejected.
    pub fn refusal(&self, operation: &Operation) -> Result<(), Breach> {
        let (Action::Create { namespace, request_id, .. }, Outcome::Refused(refused)) =
            (&operation.action, &operation.outcome)
        else {
            return Ok(());
        };
        let Some((id, revision)) = self.made.get(&(namespace.clone(), request_id.clone())) else {
            return Ok(());
        };
        let as_new = matches!(refused.reason.as_str(), "NAME_TAKEN" | "NO_CAPACITY" | "TEMPLATE_NOT_FOUND");
        let known = as_new && *revision <= operation.floor;
        if !known && refused.holder.as_ref() != Some(id) {
            return Ok(());
        }
        let what = format!("the same request created {id} at revision {revision}: {operation}");
        Err(Breach::of(Invariant::RequestIds, what).at(*revision).about(id))
    }

    /// Records an event.
    ///
    /// # Errors
    /// If its request already created another sandbox.
    pub fn event(&mut self, event: &v1::Event) -> Result<(), Breach> {
        // The leader creates warm instances without a caller's request.
        let is_warm = event.sandbox.as_ref().is_some_and(|sandbox| sandbox.warm);
        let creates = matches!(event.r#type(), EventType::SandboxCreated | EventType::SandboxClaimed);
        let made = creates && !is_warm && !event.request_id.is_empty();
        if !made || event.request_id.starts_with(BATCH) {
            return Ok(());
        }
        match self.made.entry((event.namespace.clone(), event.request_id.clone())) {
            Entry::Vacant(entry) => {
                entry.insert((event.sandbox_id.clone(), event.revision));
                Ok(())
            }
            Entry::Occupied(entry) => {
                let what = format!("request {} already created {}", event.request_id, entry.get().0);
                Err(Breach::new(Invariant::RequestIds, event, what))
            }
        }
    }

    /// Records a response.
    ///
    /// # Errors
    /// If the request got a different response before.
    pub fn answer(&mut self, operation: &Operation) -> Result<(), Breach> {
        let (key, ids) = match (&operation.action, &operation.outcome) {
            (Action::Create { namespace, request_id, .. }, Outcome::Created { sandbox, .. })
                if !request_id.is_empty() =>
            {
                ((namespace.clone(), request_id.clone()), vec![sandbox.sandbox_id.clone()])
            }
            (Action::Batch { namespace, request_id, .. }, Outcome::CreatedAll { sandboxes, .. }) => {
                let ids = sandboxes.iter().map(|sandbox| sandbox.sandbox_id.clone());
                ((namespace.clone(), request_id.clone()), ids.collect())
            }
            // A job has the id of its sandbox.
            (Action::SubmitJob(asked) | Action::GetJob(asked), Outcome::Job { job, .. }) => {
                ((JOBS.to_owned(), asked.request_id.clone()), vec![job.job_id.clone()])
            }
            _ => return Ok(()),
        };
        let breach = |what: String| {
            Err(Breach::of(Invariant::RequestIds, what).about(ids.first().map_or("", String::as_str)))
        };
        if let Action::Batch { count, .. } = operation.action
            && ids.len() != count
        {
            return breach(format!("{count} were requested: {operation}"));
        }
        if let Some((made, _)) = self.made.get(&key)
            && ids != [made.clone()]
        {
            return breach(format!("the request created {made}: {operation}"));
        }
        match self.answered.entry(key) {
            Entry::Occupied(entry) if *entry.get() != ids => {
                breach(format!("answered before: {:?}, now {ids:?}: {operation}", entry.get()))
            }
            Entry::Occupied(_) => Ok(()),
            Entry::Vacant(entry) => {
                entry.insert(ids);
                Ok(())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chaos::invariants::testing::{created, operation};
    use crate::chaos::record::Refused;

    fn answered(request: &str, id: &str) -> Operation {
        let (namespace, name) = ("ns".to_owned(), "n".to_owned());
        let sandbox = Box::new(v1::Sandbox { sandbox_id: id.to_owned(), ..v1::Sandbox::default() });
        let action = Action::Create { namespace, name, request_id: request.to_owned() };
        operation(action, 0, Outcome::Created { sandbox, revision: 1, at: 1 })
    }

    #[test]
    fn retries_must_return_the_same_sandbox() {
        let mut ids = RequestIds::default();
        assert_eq!(ids.answer(&answered("c-x", "x")), Ok(()));
        assert_eq!(ids.answer(&answered("c-x", "x")), Ok(()));
        assert_eq!(ids.answer(&answered("c-y", "y")), Ok(()));
        assert!(ids.answer(&answered("c-x", "y")).is_err());
    }

    #[test]
    fn a_successful_request_must_not_be_rejected_on_retry() {
        let mut ids = RequestIds::default();
        ids.event(&created(3, "x")).unwrap();
        let refused = |request: &str, floor, holder: &str| {
            let holder = Some(holder.to_owned());
            let refused = Refused { reason: "NAME_TAKEN".into(), message: String::new(), holder };
            Operation { floor, outcome: Outcome::Refused(refused), ..answered(request, "x") }
        };
        assert_eq!(ids.refusal(&refused("c-x", 2, "y")), Ok(()), "nobody had been told of it");
        assert!(ids.refusal(&refused("c-x", 3, "y")).is_err());
        assert!(ids.refusal(&refused("c-x", 2, "x")).is_err(), "it is its own");
        assert_eq!(ids.refusal(&refused("c-y", 3, "x")), Ok(()));
    }

    #[test]
    fn a_request_creates_at_most_one_sandbox() {
        let mut ids = RequestIds::default();
        assert_eq!(ids.event(&created(1, "x")), Ok(()));
        assert!(ids.answer(&answered("c-x", "z")).is_err(), "the history says another");
        let again = v1::Event { request_id: "c-x".into(), ..created(2, "y") };
        assert!(ids.event(&again).is_err());
        let batch = |revision, id| v1::Event { request_id: "b-1".into(), ..created(revision, id) };
        assert_eq!((ids.event(&batch(3, "b1")), ids.event(&batch(4, "b2"))), (Ok(()), Ok(())));
    }
}
