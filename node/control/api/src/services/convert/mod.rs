//! The only place where wire types meet core types.
//!
//! Requests become core commands in a canonical form: defaults are filled in here, so that equal requests
//! have equal digests. A request is fully validated before it goes to the leader. Violations use the field
//! names of the .proto files.
//!
//! Architecture invariant: no clock and no randomness, except for server-generated request ids.

pub(crate) mod access;
pub(crate) mod backups;
pub(crate) mod build;
pub(crate) mod cluster;
mod durations;
pub(crate) mod egress;
pub(crate) mod event;
pub(crate) mod exec;
mod fields;
pub mod fleet;
pub(crate) mod image;
pub(crate) mod image_index;
pub(crate) mod issuer;
pub(crate) mod job;
pub(crate) mod namespace;
pub(crate) mod owner;
mod paging;
pub(crate) mod quota;
pub mod sandbox;
pub(crate) mod ssh_key;
pub(crate) mod template;
#[cfg(test)]
mod tests;
pub mod volume;

use std::time::Duration;

pub(crate) use fields::Fields;
pub(crate) use paging::Page;
use sandkeeper_control_consensus::wall_clock::nanos;
use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::Violation;
use sandkeeper_statemachine::{CallerId, Rejection, RequestId, Revision};
use uuid::Uuid;

/// The maximum request size in bytes. A request and the events that it causes must fit into one log entry.
pub const MAX_REQUEST_BYTES: usize = 1024 * 1024;

/// How long request ids are remembered.
#[derive(Clone, Copy, Debug)]
pub struct Retention {
    /// For ids that the caller chose.
    pub caller: Duration,
    /// For server-generated ids.
    pub server: Duration,
}

impl Retention {
    /// The id of a request: the caller's, or a new one.
    pub(crate) fn caller_id(&self, fields: &mut Fields, text: &str) -> CallerId {
        if text.is_empty() {
            return CallerId { id: RequestId::Uuid(Uuid::new_v4()), retention: nanos(self.server) };
        }
        let id = fields.parsed("request_id", text).unwrap_or(RequestId::Uuid(Uuid::nil()));
        CallerId { id, retention: nanos(self.caller) }
    }
}

/// How fresh a read has to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Freshness {
    /// Whether the read must reflect every write acknowledged before it began.
    pub linearizable: bool,
    /// The minimum revision.
    pub min_revision: Revision,
}

/// Decodes the read options.
///
/// # Errors
/// If this version does not know the consistency level.
pub(crate) fn freshness(options: Option<v1::ReadOptions>) -> Result<Freshness, Rejection> {
    let options = options.unwrap_or_default();
    let linearizable = match v1::Consistency::try_from(options.consistency) {
        Ok(v1::Consistency::Unspecified | v1::Consistency::Linearizable) => true,
        Ok(v1::Consistency::Local) => false,
        Err(_) => return Err(invalid("read.consistency", unknown_value(options.consistency))),
    };
    Ok(Freshness { linearizable, min_revision: options.min_revision })
}

/// A rejection for one invalid field.
pub(crate) fn invalid(field: &str, description: impl Into<String>) -> Rejection {
    Rejection::Invalid(vec![Violation::new(field, description)])
}

fn unknown_value(value: i32) -> String {
    format!("unknown enum value {value}")
}

/// 0 means unset, because proto3 cannot distinguish it from an omitted value.
fn non_zero(revision: Revision) -> Option<Revision> {
    (revision != 0).then_some(revision)
}
