//! Messages as the canonical JSON form of protobuf, with the field names of the .proto files.
//!
//! Every field is there, also with its default, so that scripts need not know which are left out; a field with
//! presence (`optional`, a message) is there when it is set. 64-bit integers are strings, as the canonical form has
//! them: a JSON number cannot hold a timestamp in nanoseconds.

use std::sync::LazyLock;

use anyhow::Context;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, SerializeOptions};
use sandkeeper_proto::{descriptor_pool, v1};
use serde::{Serialize, Serializer};

static POOL: LazyLock<DescriptorPool> = LazyLock::new(descriptor_pool);

/// A message that knows its full name.
pub trait Named: Message {
    /// As in the .proto file, with its package.
    const NAME: &'static str;
}

macro_rules! named {
    ($($message:ident),* $(,)?) => {
        $(impl Named for v1::$message {
            const NAME: &'static str = concat!("sandkeeper.v1.", stringify!($message));
        })*
        #[cfg(test)]
        const NAMES: &[&str] = &[$(<v1::$message as Named>::NAME),*];
    };
}

named!(
    AddMemberResponse,
    AdoptSandboxesResponse,
    BatchCreateSandboxesResponse,
    CheckpointVolumeResponse,
    ConfirmRestoreResponse,
    CordonAgentResponse,
    CreateSandboxResponse,
    CreateVolumeResponse,
    CreateVolumeSnapshotResponse,
    DeleteVolumeResponse,
    DeleteVolumeSnapshotResponse,
    DrainAgentResponse,
    Event,
    ExplainSandboxResponse,
    GetAgentResponse,
    GetCapacityResponse,
    GetSandboxResponse,
    GetStatusResponse,
    GetVolumeResponse,
    ListAgentsResponse,
    ListEventsResponse,
    ListMembersResponse,
    ListSandboxesResponse,
    ListUnknownResponse,
    ListVolumeSnapshotsResponse,
    ListVolumesResponse,
    RehomeAgentsResponse,
    RemoveAgentResponse,
    RemoveMemberResponse,
    ResetSandboxResponse,
    ResizeVolumeResponse,
    StreamedAnswer,
    TerminateSandboxResponse,
    TransferLeadershipResponse,
    TriggerSnapshotResponse,
    UncordonAgentResponse,
    UnpinVolumeResponse,
    VerifyResponse,
    VolumeSnapshot,
    WaitSandboxResponse,
);

/// Creates, as files describe them.
pub mod read {
    use anyhow::{Context, Result, anyhow, bail};
    use prost_reflect::DynamicMessage;
    use sandkeeper_proto::v1;
    use serde::de::Deserialize;
    use serde_path_to_error::{Deserializer, Track};
    use serde_yaml_ng::Value;

    use super::POOL;
    use crate::shorthand;

    const NAME: &str = "sandkeeper.v1.CreateSandboxRequest";
    /// What is written otherwise than on the command line.
    const FORMS: &str = "write durations as 600s and resources as {cpu_millis: 500, memory_bytes: 67108864}";

    /// One create, of a text of JSON.
    pub fn one(text: &str) -> Result<v1::CreateSandboxRequest> {
        create(serde_yaml_ng::to_value(serde_json::from_str::<serde_json::Value>(without_bom(text))?)?)
    }

    /// All creates of a text: a list, or one after another, as JSON or YAML.
    pub fn many(text: &str) -> Result<Vec<v1::CreateSandboxRequest>> {
        let text = without_bom(text);
        let mut creates = Vec::new();
        let mut add = |value: Value| -> Result<()> {
            let at = creates.len();
            creates.push(create(value).with_context(|| format!("creates[{at}]"))?);
            Ok(())
        };
        // YAML knows lists of JSON, but not objects one after another.
        if text.trim_start().starts_with('{') {
            for value in serde_json::Deserializer::from_str(text).into_iter::<Value>() {
                add(value?)?;
            }
        } else {
            for document in serde_yaml_ng::Deserializer::from_str(text) {
                match Value::deserialize(document)? {
                    Value::Null => {}
                    Value::Sequence(values) => values.into_iter().try_for_each(&mut add)?,
                    value => add(value)?,
                }
            }
        }
        if creates.is_empty() {
            bail!("the input describes no sandboxes");
        }
        Ok(creates)
    }

    /// Windows tools start a UTF-8 file with a byte order mark.
    fn without_bom(text: &str) -> &str {
        text.trim_start_matches('\u{feff}')
    }

    fn create(mut value: Value) -> Result<v1::CreateSandboxRequest> {
        shorthand::expand(&mut value)?;
        let descriptor = POOL
            .get_message_by_name(NAME)
            .with_context(|| format!("this build has no descriptor for {NAME}"))?;
        let mut track = Track::new();
        let read = DynamicMessage::deserialize(descriptor, Deserializer::new(value, &mut track));
        // The message has forms of its own for some fields, and its errors don't say which field they are about.
        let read = read.map_err(|error| anyhow!("{}: {error} ({FORMS})", track.path()))?;
        Ok(read.transcode_to()?)
    }
}

/// A message in the form in which it is shown, its fields in the order of the .proto file.
#[derive(Debug)]
pub struct Shown(DynamicMessage);

impl Shown {
    /// Of a message.
    pub fn new<M: Named>(message: &M) -> anyhow::Result<Self> {
        let descriptor = POOL
            .get_message_by_name(M::NAME)
            .with_context(|| format!("this build has no descriptor for {}", M::NAME))?;
        let mut dynamic = DynamicMessage::new(descriptor);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_in_the_descriptors() {
        for name in NAMES {
            assert!(POOL.get_message_by_name(name).is_some(), "{name}");
        }
    }

    #[test]
    fn creates_are_read_from_json_and_yaml_alike() {
        let json = r#"{"name": "a", "command": ["sleep", "1"], "ttl": "90s", "mode": "MODE_STRONG"}
            {"name": "b", "resources": {"cpu_millis": "500"}, "exposed_ports": [80]}"#;
        let yaml = "name: a\ncommand: [sleep, '1']\nttl: 90s\nmode: MODE_STRONG\n---\n\
            - name: b\n  resources: {cpu_millis: '500'}\n  exposed_ports: [80]\n";
        let creates = read::many(json).unwrap();
        assert_eq!(creates, read::many(yaml).unwrap());
        assert_eq!(
            creates,
            read::many(
                "[{name: a, command: [sleep, '1'], ttl: 90s, mode: MODE_STRONG}, \
            {name: b, resources: {cpu_millis: 500}, exposed_ports: [80]}]"
            )
            .unwrap()
        );
        assert_eq!(
            (creates[0].mode(), creates[1].exposed_ports.as_slice()),
            (v1::Mode::Strong, [80].as_slice())
        );
        assert_eq!(read::one(r#"{"name": "a"}"#).unwrap().name, "a");
        for field in ["runtime_class", "runtimeClass"] {
            assert_eq!(read::many(&format!("name: a\n{field}: gvisor")).unwrap()[0].runtime_class, "gvisor");
        }
        for wrong in ["", "- name: [a]", "name: a\ncomand: [x]", "{\"name\": \"a\"} x", "just text"] {
            assert!(read::many(wrong).is_err(), "{wrong:?}");
        }
        let error = format!("{:#}", read::many("- name: a\n- nmae: b\n").unwrap_err());
        assert!(error.starts_with("creates[1]: ") && error.contains("nmae"), "{error}");
        let error = format!("{:#}", read::many("- {name: a, ttl: 10m}").unwrap_err());
        assert!(error.starts_with("creates[0]: ttl: ") && error.contains("600s"), "{error}");
        assert!(read::one("{\"name\": \"a\"} {\"name\": \"b\"}").is_err());
    }

    #[test]
    fn volumes_are_read_in_short_and_in_canonical_form() {
        let canonical = r#"{"name": "a", "home": {"sizeBytes": "1073741824", "from_snapshot": "base"},
            "disk": {"size_bytes": 2000000000}, "volumes": [{"volume": "data", "path": "/data", "read_only": true}]}"#;
        let short = "\u{feff}name: a\nhome: {size: 1 GiB, from_snapshot: base}\ndisk: 2GB\nvolumes: ['data:/data:ro']";
        let create = read::one(canonical).unwrap();
        assert_eq!(create.home, Some(v1::OwnedVolume { size_bytes: 1 << 30, from_snapshot: "base".into() }));
        assert_eq!(read::many(short).unwrap(), [create]);
        let home =
            |text: &str| read::many(&format!("name: a\nhome: {text}")).map(|mut all| all.remove(0).home);
        assert_eq!(home("true").unwrap(), Some(v1::OwnedVolume::default()));
        assert_eq!(home("false").unwrap(), None);
        for wrong in ["", "much", "-1", "1.5", "{size: 1GiB, size_bytes: 5}", "{sise: 1GiB}"] {
            let error = format!("{:#}", home(wrong).unwrap_err());
            assert!(error.starts_with("creates[0]: home"), "{error}");
        }
    }

    #[test]
    fn canonical_with_the_names_of_the_proto() {
        let sandbox = v1::Sandbox {
            sandbox_id: "abc".into(),
            phase: v1::Phase::Running.into(),
            create_timestamp: 1_700_000_000_000_000_001,
            exit_code: Some(0),
            ..Default::default()
        };
        let shown = Shown::new(&v1::GetSandboxResponse { sandbox: Some(sandbox), header: None }).unwrap();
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
