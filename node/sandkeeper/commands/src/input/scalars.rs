//! Converts the text of a scalar to the type of the field that receives it.

use prost_reflect::{DynamicMessage, EnumDescriptor, FieldDescriptor, Kind, Value};
use sandkeeper_cli_base::document::{Error, Node};
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_cli_base::suggest::nearest;

/// The full name of the message that a file writes as a scalar.
pub const DURATION: &str = "google.protobuf.Duration";

/// One value of `field`.
pub fn value(field: &FieldDescriptor, node: &Node) -> Result<Value, Error> {
    Ok(match field.kind() {
        Kind::String => Value::String(node.text()?.to_owned()),
        Kind::Bool => Value::Bool(boolean(node.text()?).ok_or_else(|| node.expected("true or false"))?),
        Kind::Int32 => Value::I32(number(field, node)?),
        Kind::Int64 => Value::I64(number(field, node)?),
        Kind::Uint32 => Value::U32(number(field, node)?),
        Kind::Uint64 => Value::U64(number(field, node)?),
        Kind::Enum(values) => Value::EnumNumber(node.parse(|text| enum_value(&values, text))?),
        Kind::Message(descriptor) if descriptor.full_name() == DURATION => {
            let mut message = DynamicMessage::new(descriptor);
            message.transcode_from(&node.parse(duration)?).map_err(|error| node.error(error.to_string()))?;
            Value::Message(message)
        }
        _ => return Err(node.error("this field cannot be set in a file")),
    })
}

/// Accepts the words of YAML 1.1 too, because a boolean field cannot mean them as text.
pub fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" => Some(true),
        "false" | "no" | "off" => Some(false),
        _ => None,
    }
}

/// An integer, or an amount with a unit if the name of the field states its unit.
fn number<T: TryFrom<i128>>(field: &FieldDescriptor, node: &Node) -> Result<T, Error> {
    node.parse(|text| {
        let number = match (integer(text), field.name().rsplit('_').next()) {
            (Some(number), _) => number,
            (None, Some("bytes")) => parse::bytes(text)?.into(),
            (None, Some("millis")) if text.ends_with('m') => parse::cpu(text)?.into(),
            (None, Some("seconds")) => match parse::duration(text)? {
                duration if duration.subsec_nanos() == 0 => duration.as_secs().into(),
                _ => return Err(format!("`{text}` is not a whole number of seconds").into()),
            },
            (None, _) => return Err(format!("`{text}` is not a whole number").into()),
        };
        T::try_from(number).map_err(|_| format!("`{text}` is out of range").into())
    })
}

/// An integer in any notation of JSON or YAML 1.2, including `1e3` and `80.0`.
pub fn integer(text: &str) -> Option<i128> {
    let unsigned = text.strip_prefix('+').unwrap_or(text);
    for (prefix, radix) in [("0x", 16), ("0o", 8), ("0b", 2)] {
        if let Some(digits) = unsigned.strip_prefix(prefix) {
            return u64::from_str_radix(digits, radix).ok().map(i128::from);
        }
    }
    let float = || text.parse::<f64>().ok().filter(|float| float.fract() == 0.0).map(|float| float as i128);
    text.parse().ok().or_else(float)
}

/// A duration in the form of protobuf's JSON or of the flags.
fn duration(text: &str) -> Result<prost_types::Duration, ParseError> {
    text.parse()
        .or_else(|_| parse::duration(text)?.try_into().map_err(|_| format!("`{text}` is too long").into()))
}

/// Accepts `FAILURE_POLICY_AUTO_RECREATE`, `AUTO_RECREATE`, `auto-recreate` and the value's number.
fn enum_value(values: &EnumDescriptor, text: &str) -> Result<i32, ParseError> {
    let fold = |name: &str| name.to_ascii_lowercase().replace('_', "-");
    let zero = fold(values.default_value().name());
    let prefix = zero.strip_suffix("unspecified").unwrap_or_default();
    let short = |name: &str| fold(name).trim_start_matches(prefix).to_owned();
    let typed = short(text);
    let named = values.values().find(|value| short(value.name()) == typed).map(|value| value.number());
    named.or_else(|| integer(text)?.try_into().ok()).ok_or_else(|| {
        let valid: Vec<_> =
            values.values().filter(|value| value.number() != 0).map(|value| short(value.name())).collect();
        let hint =
            nearest(&typed, valid.iter().map(String::as_str)).map(|name| format!("; did you mean `{name}`?"));
        format!("`{text}` is not one of {}{}", valid.join(", "), hint.unwrap_or_default()).into()
    })
}
