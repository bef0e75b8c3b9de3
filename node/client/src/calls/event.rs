//! `EventService`. The watch itself is in `streams/watch.rs`.

use sandkeeper_proto::v1;
use uuid::Uuid;

use crate::client::{Client, Kind};
use crate::error::ClientError;
use crate::streams::watch::Watch;

impl Client {
    /// Lists the events of a sandbox, an agent or a namespace, oldest first.
    pub async fn events(
        &self,
        request: v1::ListEventsRequest,
    ) -> Result<v1::ListEventsResponse, ClientError> {
        self.check_filter(request.filter.as_ref()).await?;
        self.unary(Kind::SHORT, &request).await
    }

    /// Returns the current revision, from a linearizable read that every role may make.
    pub async fn revision(&self) -> Result<u64, ClientError> {
        // A sandbox that never existed is already gone. Servers of every release respond to this at once.
        let never = v1::SandboxRef { sandbox_id: Uuid::new_v4().simple().to_string(), ..Default::default() };
        let request = v1::WaitSandboxRequest { r#ref: Some(never), phases: vec![v1::Phase::Gone.into()] };
        Ok(self.unary(Kind::SHORT, &request).await?.header.unwrap_or_default().revision)
    }

    /// Watches the events that match `filter`, starting at revision `from` (0: now). After an error, the watch resumes
    /// on another server without gaps or duplicates.
    pub fn watch(&self, from: u64, filter: v1::EventFilter) -> Watch {
        Watch::new(self.clone(), from, filter)
    }
}
