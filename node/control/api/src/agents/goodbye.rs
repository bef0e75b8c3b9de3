//! The messages that end or refuse a session.

use sandkeeper_proto::v1::{self, server_message};

/// The reconnect delay after a session ended through no fault of the agent.
const RETRY_AFTER_MILLIS: u32 = 500;

/// The reconnect delay of an agent that waits for an operator: responsive, without flooding the logs.
const NOT_YET_MILLIS: u32 = 5_000;

pub(super) fn goodbye(reason: &str, fatal: bool) -> v1::ServerMessage {
    goodbye_with_delay(reason, RETRY_AFTER_MILLIS, fatal)
}

/// Refuses an agent until an operator admits it.
pub(super) fn not_yet(reason: &str) -> v1::ServerMessage {
    goodbye_with_delay(reason, NOT_YET_MILLIS, false)
}

pub(super) fn goodbye_with_delay(reason: &str, retry_after_millis: u32, fatal: bool) -> v1::ServerMessage {
    message(v1::Goodbye { reason: reason.to_owned(), retry_after_millis, fatal, ..v1::Goodbye::default() })
}

/// Permanently rejects an agent that runs from a copy of another's data directory.
pub(super) fn duplicate(reason: &str) -> v1::ServerMessage {
    let reason = reason.to_owned();
    message(v1::Goodbye {
        reason,
        retry_after_millis: NOT_YET_MILLIS,
        fatal: true,
        duplicate: true,
        ..v1::Goodbye::default()
    })
}

/// Rejects an agent whose start counter is below the registered one.
pub(super) fn older_ledger(reason: &str, registered_start: u64) -> v1::ServerMessage {
    let reason = format!(
        "{reason}, so this data directory is an older copy, for example from a disk snapshot; make sure that no other \
         machine runs this agent, and start it again"
    );
    let retry_after_millis = RETRY_AFTER_MILLIS;
    message(v1::Goodbye {
        reason,
        retry_after_millis,
        fatal: true,
        registered_start,
        ..v1::Goodbye::default()
    })
}

/// Ends a session that a newer one has replaced.
pub(super) fn superseded(reason: &str) -> v1::ServerMessage {
    message(v1::Goodbye { reason: reason.to_owned(), superseded: true, ..v1::Goodbye::default() })
}

fn message(goodbye: v1::Goodbye) -> v1::ServerMessage {
    v1::ServerMessage { body: Some(server_message::Body::Goodbye(goodbye)), ..v1::ServerMessage::default() }
}
