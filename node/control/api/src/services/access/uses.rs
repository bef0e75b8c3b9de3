//! Records in the state which tokens this node has seen in use.

use std::time::Duration;

use sandkeeper_statemachine::{AccessCommand, Actor, Command, PeopleCommand, Request};
use tokio::time::{Instant, sleep};

use crate::services::{Api, DEFAULT_DEADLINE};

/// How long uses are collected. Each token causes at most one record an hour.
const INTERVAL: Duration = Duration::from_mins(1);

impl Api {
    /// Runs until the node stops.
    pub(in crate::services) async fn record_uses(self) {
        let uses = self.inner.gate.uses();
        let record = async {
            loop {
                sleep(INTERVAL).await;
                let names = uses.names();
                if names.is_empty() {
                    continue;
                }
                let command = AccessCommand::People(PeopleCommand::RecordUses(names.clone()));
                let actor = Actor::Client(self.node_name().into());
                let request = Request { actor, id: None, command: Command::Access(Box::new(command)) };
                // After a failure, the next round has the same names.
                if self.submit(request, Instant::now() + DEFAULT_DEADLINE).await.is_ok() {
                    uses.forget(&names);
                }
            }
        };
        self.parts().stop.run_until_cancelled(record).await;
    }
}
