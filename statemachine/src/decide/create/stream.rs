//! Create streams: opening, keepalive, and deduplication of creates by sequence.

use crate::command::{CreateSandbox, StreamPosition};
use crate::context::DecisionContext;
use crate::decide::Outcome;
use crate::draft::{Cause, Draft};
use crate::event::{EventKind, Subject};
use crate::limits::{MAX_DURATION_NANOS, MAX_STREAM_CLIENTS, STREAM_WINDOW};
use crate::rejection::Rejection;
use crate::state::{RequestKey, StreamClient};
use crate::values::ids::{RequestId, StreamKey, Timestamp};

impl Draft {
    pub(in crate::decide) fn open_stream(
        &mut self,
        cause: &mut Cause,
        stream: &StreamKey,
        resume: bool,
        acknowledged_below: u64,
        retention: i64,
    ) -> Result<Outcome, Rejection> {
        let ends = self.retention_end(retention)?;
        let known = self.state().stream_client(stream).copied();
        // A new client may repeat its open as long as it has created nothing.
        let has_created = known.is_some_and(|known| known.acknowledged_below > 1)
            || self.state().has_stream_answers(stream);
        match known {
            None if resume => return Err(Rejection::StreamForgotten(stream.client)),
            None if self.state().stream_count() >= MAX_STREAM_CLIENTS => {
                return Err(Rejection::TooManyStreamClients);
            }
            Some(_) if !resume && has_created => return Err(Rejection::StreamClientExists(stream.client)),
            _ => {}
        }
        if !resume && acknowledged_below > 1 {
            let text = "must be 0 or 1, because a new client has no responses to acknowledge";
            return Err(Rejection::invalid("acknowledged_below", text));
        }
        let before = known.map_or(1, |known| known.acknowledged_below);
        let acknowledged_below = before.max(acknowledged_below);
        let kind = EventKind::StreamOpened { stream: stream.clone(), acknowledged_below, ends };
        self.push(cause, Subject::default(), 0, kind, String::new());
        Ok(Outcome::Stream(StreamPosition { opened: self.state().revision(), acknowledged_below }))
    }

    pub(in crate::decide) fn keep_stream(
        &mut self,
        cause: &mut Cause,
        stream: &StreamKey,
        position: StreamPosition,
        retention: i64,
    ) -> Result<Outcome, Rejection> {
        let ends = self.retention_end(retention)?;
        let known = self.current_stream(stream, position)?;
        let acknowledged_below = known.acknowledged_below.max(position.acknowledged_below);
        let kind = EventKind::StreamKept { stream: stream.clone(), acknowledged_below, ends };
        self.push(cause, Subject::default(), 0, kind, String::new());
        Ok(Outcome::Stream(StreamPosition { opened: known.opened, acknowledged_below }))
    }

    pub(in crate::decide) fn create_in_stream(
        &mut self,
        cause: &mut Cause,
        create: &CreateSandbox,
        context: &mut dyn DecisionContext,
    ) -> Result<Outcome, Rejection> {
        if cause.request.is_none() {
            return Err(Rejection::invalid("sequence", "is required for a create in a stream"));
        }
        self.create_sandbox(cause, create, context)
    }

    /// The original response to a repeated create in a stream. None: the create is new and may proceed.
    pub(in crate::decide) fn replay_in_stream(
        &self,
        key: &RequestKey,
        position: StreamPosition,
        digest: [u8; 16],
    ) -> Result<Option<Outcome>, Rejection> {
        let RequestKey { id: RequestId::Stream { client, sequence }, namespace: Some(namespace) } = key
        else {
            return Err(Rejection::invalid("sequence", "is required for a create in a stream"));
        };
        let stream = StreamKey { namespace: namespace.clone(), client: *client };
        let sequence = *sequence;
        let known = self.current_stream(&stream, position)?;
        let acknowledged_below = known.acknowledged_below.max(position.acknowledged_below);
        if sequence < acknowledged_below {
            return Err(Rejection::Acknowledged { sequence, acknowledged_below });
        }
        if let Some(answer) = self.state().stream_answer(&stream, sequence) {
            if answer.digest != digest {
                return Err(Rejection::RequestIdReused(key.id.clone()));
            }
            return self.replay_result(&answer.result).map(Some);
        }
        if sequence - acknowledged_below >= STREAM_WINDOW {
            return Err(Rejection::StreamWindowFull { sequence, acknowledged_below });
        }
        Ok(None)
    }

    /// The stream's client, if this is its newest stream.
    fn current_stream(
        &self,
        stream: &StreamKey,
        position: StreamPosition,
    ) -> Result<StreamClient, Rejection> {
        match self.state().stream_client(stream) {
            None => Err(Rejection::StreamForgotten(stream.client)),
            Some(known) if known.opened != position.opened => Err(Rejection::StreamSuperseded(stream.client)),
            Some(known) => Ok(*known),
        }
    }

    fn retention_end(&self, retention: i64) -> Result<Timestamp, Rejection> {
        if !(0..=MAX_DURATION_NANOS).contains(&retention) {
            return Err(Rejection::invalid("request_retention", "must be between 0 and ten years"));
        }
        Ok(self.next_time().plus(retention))
    }
}
