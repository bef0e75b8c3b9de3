//! The ways of decoding and submitting a command that several services share.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::{Actor, Command, Outcome, Rejection, Request};
use tokio::time::Instant;
use tonic::Status;

use super::Api;
use super::call::{Call, DEFAULT_DEADLINE};
use super::convert::Retention;
use super::scope::{Confined, Namespaced};
use super::status::rejected;

/// A decoded request, and the deadline of its call.
pub(super) struct Submission {
    pub request: Request,
    pub deadline: Instant,
}

impl Api {
    /// Confines a request to its caller's namespace, and converts it to a command.
    pub(super) fn decode<T: Namespaced>(
        &self,
        request: tonic::Request<T>,
        convert: impl FnOnce(&T, Actor, &Retention) -> Result<Request, Rejection>,
    ) -> Result<Submission, Status> {
        let Confined { call, wire } = Call::confined(request, DEFAULT_DEADLINE)?;
        let request = convert(&wire, call.actor, &self.parts().retention).map_err(rejected)?;
        Ok(Submission { request, deadline: call.deadline })
    }

    /// Submits an idempotent command, which needs no request id.
    pub(super) async fn submit_idempotent(&self, command: Command, call: &Call) -> Result<Outcome, Status> {
        self.submit(Request { actor: call.actor.clone(), id: None, command }, call.deadline).await
    }

    /// Submits a deletion, and returns the header of its response.
    pub(super) async fn delete(&self, deletion: Submission) -> Result<v1::ResponseHeader, Status> {
        let Submission { request, deadline } = deletion;
        self.submit(request, deadline).await?;
        // The outcome has no revision, and this replica may not have applied the deletion yet.
        Ok(self.header(&self.read(None, deadline).await?))
    }
}
