//! `EventService`. The watch itself is in `watch.rs`.

use sandkeeper_proto::v1;

use super::unary;
use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::watch::Watch;

impl Client {
    /// Lists the events of a sandbox, an agent or a namespace, oldest first.
    pub async fn events(
        &self,
        request: v1::ListEventsRequest,
    ) -> Result<v1::ListEventsResponse, ClientError> {
        unary!(self, event, list_events, Kind::SHORT, request)
    }

    /// Watches the events that match `filter`, starting at revision `from` (0: now). After an error, the watch resumes
    /// on another server without gaps or duplicates.
    pub fn watch(&self, from: u64, filter: v1::EventFilter) -> Watch {
        Watch::new(self.clone(), from, filter)
    }
}
