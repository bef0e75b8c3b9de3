//! Decodes batches and streams of creates.
//!
//! The stream is a frozen path: it gets fixes, but nothing new. Use batches or multiplexed writes instead.

use sandkeeper_proto::v1;
use sandkeeper_statemachine::limits::MAX_BATCH_CREATES;
use sandkeeper_statemachine::{
    Actor, CallerId, Command, CreateSandbox, Label, Rejection, Request, RequestId, StreamKey, StreamPosition,
};
use uuid::Uuid;

use super::create;
use crate::services::convert::{Fields, Retention, invalid};

/// Decodes a batch.
///
/// # Errors
/// Every violation.
pub(crate) fn batch(
    wire: v1::BatchCreateSandboxesRequest,
    actor: Actor,
    retention: &Retention,
) -> Result<Request, Rejection> {
    let mut fields = Fields::default();
    fields.size(&wire);
    let caller = retention.caller_id(&mut fields, &wire.request_id);
    let namespace = fields.label_or_default("namespace", &wire.namespace);
    let count = wire.creates.len();
    let is_valid_count = (1..=MAX_BATCH_CREATES).contains(&count);
    fields.require(
        is_valid_count,
        "creates",
        format!("must have 1 to {MAX_BATCH_CREATES} creates, has {count}"),
    );
    let mut creates = Vec::with_capacity(count.min(MAX_BATCH_CREATES));
    for (index, wire) in wire.creates.into_iter().take(MAX_BATCH_CREATES).enumerate() {
        let mut one = Fields::default();
        creates.push(one_of_many(&mut one, wire, &namespace, caller.id.clone()));
        fields.merge(&format!("creates[{index}]."), one);
    }
    fields.done()?;
    Ok(Request { actor, id: Some(caller), command: Command::CreateSandboxes(creates) })
}

/// Decodes one create of a batch or stream. The shared fields are passed separately.
fn one_of_many(
    fields: &mut Fields,
    mut wire: v1::CreateSandboxRequest,
    namespace: &Label,
    request_id: RequestId,
) -> CreateSandbox {
    if !wire.namespace.is_empty() && wire.namespace != namespace.as_str() {
        fields.refuse(
            "namespace",
            format!("must be empty or {namespace}, the namespace of the batch or stream"),
        );
    }
    fields.require(
        wire.request_id.is_empty(),
        "request_id",
        "must be empty: the batch or stream identifies this create",
    );
    wire.namespace = namespace.to_string();
    create::decode(fields, wire, request_id)
}

/// The decoded first message of a stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Opening {
    pub stream: StreamKey,
    pub resume: bool,
    pub acknowledged_below: u64,
}

/// Decodes the first message of a stream.
///
/// # Errors
/// Every violation.
pub(crate) fn opening(wire: &v1::OpenCreateStream) -> Result<Opening, Rejection> {
    let mut fields = Fields::default();
    let namespace = fields.label_or_default("open.namespace", &wire.namespace);
    // Accept only the canonical form, so that a resuming client is recognized.
    let client = Uuid::try_parse(&wire.client_id).ok().filter(|id| id.to_string() == wire.client_id);
    let rule = "must be a client-generated UUID, in lower case with hyphens";
    fields.require(client.is_some(), "open.client_id", rule);
    fields.done()?;
    let stream = StreamKey { namespace, client: client.unwrap_or_default() };
    Ok(Opening { stream, resume: wire.resume, acknowledged_below: wire.acknowledged_below })
}

/// Decodes a create of a stream.
///
/// # Errors
/// Every violation.
pub(crate) fn in_stream(
    wire: v1::StreamedCreate,
    stream: &StreamKey,
    position: StreamPosition,
    actor: Actor,
) -> Result<Request, Rejection> {
    let asked = wire.create.ok_or_else(|| invalid("create", "must specify the sandbox to create"))?;
    let mut fields = Fields::default();
    fields.size(&asked);
    let id = RequestId::Stream { client: stream.client, sequence: wire.sequence };
    let create = Box::new(one_of_many(&mut fields, asked, &stream.namespace, id.clone()));
    fields.done()?;
    // The retention of the stream's client applies instead.
    let caller = CallerId { id, retention: 0 };
    Ok(Request { actor, id: Some(caller), command: Command::CreateInStream { position, create } })
}
