//! Issuers, sign-ins and owners.

mod issuers;
mod keys;
mod owners;
mod sign_in;

use sandkeeper_statemachine::{AccessCommand, PeopleCommand};
use tonic::Status;

use super::call::Call;
use super::{Api, Read};

pub(super) use self::sign_in::SignIns;

impl Api {
    /// Submits an idempotent command, and returns a state that includes it.
    async fn change_people(&self, call: &Call, command: PeopleCommand) -> Result<Read, Status> {
        self.change_access(call, None, AccessCommand::People(command)).await
    }
}
