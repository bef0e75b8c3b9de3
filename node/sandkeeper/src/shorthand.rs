//! The short forms that a sandbox file may use for volumes and sizes, and their translation to the API's fields.

use anyhow::{Context, Result, anyhow, bail};
use serde_yaml_ng::{Mapping, Value};

use crate::parse;

/// Rewrites the short forms in one create request. Anything else is left for the protobuf parser to check.
pub fn expand(create: &mut Value) -> Result<()> {
    let Some(create) = create.as_mapping_mut() else { return Ok(()) };
    for field in ["home", "disk"] {
        if let Some(volume) = create.get_mut(field) {
            owned_volume(volume).context(field)?;
        }
    }
    if let Some(Value::Sequence(mounts)) = create.get_mut("volumes") {
        for (index, mount) in mounts.iter_mut().enumerate() {
            if let Value::String(text) = mount {
                let parsed = parse::mount(text).map_err(|error| anyhow!("volumes[{index}]: {error}"))?;
                *mount = mapping([
                    ("volume", parsed.volume.into()),
                    ("path", parsed.path.into()),
                    ("read_only", parsed.read_only.into()),
                ]);
            }
        }
    }
    Ok(())
}

/// Accepts `true`, `false`, a size, or the API's message with `size` or `size_bytes` in any unit.
fn owned_volume(volume: &mut Value) -> Result<()> {
    *volume = match std::mem::take(volume) {
        // In YAML, `home:` looks like a request for a home, and the protobuf parser would read it as none.
        Value::Null => bail!("the value is empty; write true, false or a size such as 5GiB"),
        Value::Bool(true) => mapping([]),
        Value::Bool(false) => Value::Null,
        Value::Mapping(mut fields) => {
            let given = ["size", "size_bytes", "sizeBytes"].map(|name| fields.remove(name));
            match given.into_iter().flatten().collect::<Vec<_>>().as_slice() {
                [] => {}
                [value] => drop(fields.insert("size_bytes".into(), size(value)?)),
                _ => bail!("the size is set twice"),
            }
            Value::Mapping(fields)
        }
        value => mapping([("size_bytes", size(&value)?)]),
    };
    Ok(())
}

fn size(value: &Value) -> Result<Value> {
    match value {
        Value::String(text) => Ok(parse::bytes(text.trim()).map_err(anyhow::Error::msg)?.into()),
        Value::Number(number) if number.is_u64() => Ok(value.clone()),
        _ => bail!("expected a size such as 5GiB"),
    }
}

fn mapping<const N: usize>(fields: [(&str, Value); N]) -> Value {
    Value::Mapping(fields.into_iter().map(|(name, value)| (name.into(), value)).collect::<Mapping>())
}
