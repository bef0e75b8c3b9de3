//! Responses that are streams of server-sent events.

use std::pin::pin;

use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{IntoResponse, Response};
use futures::{Stream, StreamExt};
use sandkeeper_client::Reason;
use serde::Serialize;

use crate::error::{ApiError, ErrorBody};
use crate::gateway::Gateway;
use crate::transfer::UNBUFFERED;

pub(super) const LAST_EVENT_ID: &str = "Last-Event-ID";

/// Sends `events`, and a comment after every 15 s of silence. An error is the last event, and has the name `error`.
pub(super) fn respond(
    gateway: &Gateway,
    events: impl Stream<Item = Result<Event, ApiError>> + Send + 'static,
) -> Response {
    let stopping = gateway.stopping().clone();
    let events = async_stream::stream! {
        let mut events = pin!(events);
        let error = loop {
            match stopping.run_until_cancelled(events.next()).await {
                Some(Some(Ok(event))) => yield event,
                Some(Some(Err(error))) => break error,
                Some(None) => return,
                None => break shutting_down(),
            }
        };
        yield named_event("error", &ErrorBody::from(error));
    };
    let events = Sse::new(events.map(Ok::<_, !>)).keep_alive(KeepAlive::new());
    ([UNBUFFERED], events).into_response()
}

fn shutting_down() -> ApiError {
    ApiError::new(Reason::ShuttingDown, "the gateway is shutting down")
}

/// An event whose data is JSON.
pub(super) fn named_event(name: &str, data: &impl Serialize) -> Event {
    with_json(Event::default().event(name), data)
}

pub(super) fn with_json(event: Event, data: &impl Serialize) -> Event {
    event.data(serde_json::to_string(data).unwrap_or_default())
}
