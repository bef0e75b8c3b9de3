//! The options of sandboxes and builds. Their JSON and their schema derive from the protobuf message.

use std::sync::LazyLock;

use prost::Name;
use sandkeeper_client::v1;
use sandkeeper_proto::prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
#[cfg(test)]
use sandkeeper_proto::prost_reflect::{FieldDescriptor, Kind};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
#[cfg(test)]
use utoipa::openapi::RefOr;
#[cfg(test)]
use utoipa::openapi::schema::{ArrayBuilder, ObjectBuilder, Schema, Type};
#[cfg(test)]
use utoipa::{PartialSchema, ToSchema};

static POOL: LazyLock<DescriptorPool> = LazyLock::new(sandkeeper_proto::descriptor_pool);

fn descriptor<M: Name>() -> MessageDescriptor {
    POOL.get_message_by_name(&M::full_name()).expect("every generated message has a descriptor")
}

/// Writes protobuf's JSON form, with the names of the .proto file and integers as numbers.
fn to_json<M: Name, S: Serializer>(message: &M, to: S) -> Result<S::Ok, S::Error> {
    let mut dynamic = DynamicMessage::new(descriptor::<M>());
    dynamic.transcode_from(message).map_err(ser::Error::custom)?;
    dynamic.serialize_with_options(
        to,
        &SerializeOptions::new().use_proto_field_name(true).stringify_64_bit_integers(false),
    )
}

/// Rejects unknown fields.
fn from_json<'de, M: Name + Default, D: Deserializer<'de>>(from: D) -> Result<M, D::Error> {
    DynamicMessage::deserialize(descriptor::<M>(), from)?.transcode_to().map_err(de::Error::custom)
}

#[cfg(test)]
fn schema(kind: &Kind) -> Schema {
    let object = ObjectBuilder::new();
    let described = match kind {
        Kind::Bool => object.schema_type(Type::Boolean),
        Kind::Float | Kind::Double => object.schema_type(Type::Number),
        Kind::String | Kind::Bytes => object.schema_type(Type::String),
        Kind::Enum(values) => object
            .schema_type(Type::String)
            .enum_values(Some(values.values().map(|value| value.name().to_owned()))),
        // Durations and times.
        Kind::Message(message) if message.package_name() == "google.protobuf" => {
            object.schema_type(Type::String)
        }
        Kind::Message(message) => {
            message.fields().fold(object, |object, field| object.property(field.name(), field_schema(&field)))
        }
        _ => object.schema_type(Type::Integer),
    };
    Schema::Object(described.build())
}

#[cfg(test)]
fn field_schema(field: &FieldDescriptor) -> Schema {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let values = RefOr::T(schema(&entry.map_entry_value_field().kind()));
            Schema::Object(ObjectBuilder::new().additional_properties(Some(values)).build())
        }
        kind if field.is_list() => Schema::Array(ArrayBuilder::new().items(RefOr::T(schema(&kind))).build()),
        kind => schema(&kind),
    }
}

/// Defines the JSON form of the message of this name.
macro_rules! options {
    ($name:ident) => {
        pub(crate) struct $name(pub Box<v1::$name>);

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
                to_json(&*self.0, to)
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
                from_json(from).map(|options| Self(Box::new(options)))
            }
        }

        #[cfg(test)]
        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                RefOr::T(schema(&Kind::Message(descriptor::<v1::$name>())))
            }
        }

        #[cfg(test)]
        impl ToSchema for $name {}
    };
}

options!(SandboxOptions);
options!(BuildOptions);

#[cfg(test)]
mod tests {
    use serde_json::{json, value};

    use super::*;

    #[test]
    fn json_and_schema_follow_a_message() {
        let body = json!({"command": {"command": ["true"]}, "period": "2s", "failure_threshold": 3});
        let probe: v1::Probe = from_json(&body).unwrap();
        assert_eq!((probe.period.unwrap().seconds, probe.failure_threshold), (2, 3));
        assert_eq!(to_json(&probe, value::Serializer).unwrap(), body);

        let schema = serde_json::to_value(schema(&Kind::Message(descriptor::<v1::Probe>()))).unwrap();
        let fields = &schema["properties"];
        assert_eq!(fields["period"], json!({"type": "string"}));
        assert_eq!(fields["failure_threshold"], json!({"type": "integer"}));
        assert_eq!(
            fields["command"]["properties"]["command"],
            json!({"type": "array", "items": {"type": "string"}})
        );
    }

    #[test]
    fn an_unknown_option_is_rejected_by_name() {
        let error = serde_json::from_value::<SandboxOptions>(json!({"colour": "red"})).err().unwrap();
        assert!(error.to_string().contains("colour"), "{error}");
    }
}
