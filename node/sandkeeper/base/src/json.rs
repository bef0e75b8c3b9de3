//! Messages as the canonical JSON form of protobuf, with the field names of the .proto files.
//!
//! A field with its default value is printed too, so scripts need not know the defaults. A field with presence
//! (`optional`, or a message) is printed only if it is set. 64-bit integers are strings, because a JSON number cannot
//! hold a timestamp in nanoseconds.

use std::sync::LazyLock;

use anyhow::Context;
use prost::Name;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use sandkeeper_proto::message_pool;
use serde::{Serialize, Serializer};

static POOL: LazyLock<DescriptorPool> = LazyLock::new(message_pool);

/// The descriptor of the message with this full name.
pub fn descriptor(name: &str) -> anyhow::Result<MessageDescriptor> {
    POOL.get_message_by_name(name).with_context(|| format!("this build has no descriptor for {name}"))
}

/// A message that serializes with its fields in the order of the .proto file.
#[derive(Debug)]
pub struct Shown(DynamicMessage);

impl Shown {
    /// Copies `message`.
    pub fn new<M: Name>(message: &M) -> anyhow::Result<Self> {
        let mut dynamic = DynamicMessage::new(descriptor(&M::full_name())?);
        dynamic.transcode_from(message).with_context(|| format!("cannot format {}", M::NAME))?;
        Ok(Self(dynamic))
    }
}

impl Serialize for Shown {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let options = SerializeOptions::new().use_proto_field_name(true).skip_default_fields(false);
        self.0.serialize_with_options(serializer, &options)
    }
}

/// The fields of a message that are set, as `NAME=JSON`, one a line.
pub fn set_fields<M: Name>(message: &M) -> String {
    // Most messages have no field set, and the pool takes longer to decode than the rest of `get`.
    if message.encoded_len() == 0 {
        return String::new();
    }
    let options = SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false);
    let json = Shown::new(message).ok();
    let json =
        json.and_then(|shown| shown.0.serialize_with_options(serde_json::value::Serializer, &options).ok());
    let fields = json.iter().filter_map(serde_json::Value::as_object).flatten();
    fields.map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use sandkeeper_proto::v1;

    use super::*;

    #[test]
    fn only_the_fields_that_are_set_are_listed() {
        assert_eq!(
            set_fields(&v1::OwnedVolume { size_bytes: 7, from_snapshot: String::new() }),
            "size_bytes=7"
        );
    }

    #[test]
    fn json_is_canonical_and_uses_proto_field_names() {
        let sandbox = v1::Sandbox {
            sandbox_id: "abc".into(),
            phase: v1::Phase::Running.into(),
            create_timestamp: 1_700_000_000_000_000_001,
            exit_code: Some(0),
            ..Default::default()
        };
        let shown =
            Shown::new(&v1::GetSandboxResponse { sandbox: Some(sandbox), ..Default::default() }).unwrap();
        let value = serde_json::to_value(shown).unwrap();
        let sandbox = &value["sandbox"];
        assert_eq!(sandbox["sandbox_id"], "abc");
        assert_eq!(sandbox["phase"], "PHASE_RUNNING");
        assert_eq!(sandbox["create_timestamp"], "1700000000000000001");
        assert_eq!(sandbox["exit_code"], 0);
        assert_eq!(sandbox["namespace"], "", "defaults are shown");
        assert!(value.get("header").is_none(), "what has presence is shown when it is set");
    }
}
