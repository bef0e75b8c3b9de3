//! The compact form of a finished request. It exists only in memory, and loses nothing of the record.

use std::borrow::Cow;

use sandkeeper_vocabulary::nanos::SECOND;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::encoding::{decode, encode};
use crate::state::collections::expiry_tree::{Item, Key};
use crate::state::{RequestRecord, RequestResult};
use crate::values::ids::{Label, RequestId, Revision, SandboxId, SandboxName, Timestamp};

/// A [`RequestRecord`] without `ends`, which the tree stores.
#[derive(Serialize, Deserialize)]
struct Packed<'a> {
    digest: [u8; 16],
    /// The retention is split, because it encodes shorter as two numbers than as one.
    retention_seconds: i64,
    retention_nanos: i64,
    result: PackedResult<'a>,
}

#[derive(Serialize, Deserialize)]
enum PackedResult<'a> {
    /// A sandbox in the namespace of the request.
    Sandbox(SandboxId, Label, Timestamp, Revision),
    Other(Cow<'a, RequestResult>),
}

/// Packed ids sort as the ids do.
pub(in crate::state) fn pack_id(id: &RequestId) -> Key {
    let (kind, bytes, sequence) = match id {
        RequestId::Uuid(uuid) => (0, uuid.as_bytes().as_slice(), None),
        RequestId::Text(text) => (1, text.as_bytes(), None),
        RequestId::Stream { client, sequence } => (2, client.as_bytes().as_slice(), Some(sequence)),
    };
    let mut key = Key::from([kind]);
    key.extend(bytes);
    if let Some(sequence) = sequence {
        key.extend(sequence.to_be_bytes());
    }
    key
}

pub(in crate::state) fn unpack_id(key: &[u8]) -> RequestId {
    let uuid = || Uuid::from_slice(&key[1..17]).expect("a UUID has 16 bytes");
    match key[0] {
        0 => RequestId::Uuid(uuid()),
        1 => RequestId::Text(std::str::from_utf8(&key[1..]).expect("the id was text").into()),
        _ => {
            let sequence = u64::from_be_bytes(*key.last_chunk().expect("the id ends with a sequence"));
            RequestId::Stream { client: uuid(), sequence }
        }
    }
}

pub(in crate::state) fn pack(namespace: Option<&Label>, record: &RequestRecord) -> Vec<u8> {
    let result = match &record.result {
        RequestResult::Sandbox { id, name, created, revision } if namespace == Some(&name.namespace) => {
            PackedResult::Sandbox(id.clone(), name.name.clone(), *created, *revision)
        }
        other => PackedResult::Other(Cow::Borrowed(other)),
    };
    let retention_seconds = record.retention / SECOND;
    let retention_nanos = record.retention % SECOND;
    encode(&Packed { digest: record.digest, retention_seconds, retention_nanos, result })
}

pub(in crate::state) fn unpack(namespace: Option<&Label>, item: Item<'_>) -> RequestRecord {
    let packed: Packed<'static> = decode(item.value).expect("a value decodes from its own encoding");
    let result = match packed.result {
        PackedResult::Sandbox(id, name, created, revision) => {
            let namespace = namespace.expect("it was packed with a namespace").clone();
            RequestResult::Sandbox { id, name: SandboxName { namespace, name }, created, revision }
        }
        PackedResult::Other(result) => result.into_owned(),
    };
    let retention = packed.retention_seconds * SECOND + packed.retention_nanos;
    RequestRecord { digest: packed.digest, retention, ends: Some(item.expires), result }
}
