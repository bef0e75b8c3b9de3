//! Gives each argument of a tool one type. Some model APIs reject a schema with a list of types.

use rmcp::model::JsonObject;
use rmcp::serde_json::Value;

use crate::error::ToolError;

/// Removes `null` from the types of optional arguments, and the formats of numbers, which only Rust knows.
pub(crate) fn simplify(schema: &mut JsonObject) {
    let Some(Value::Object(arguments)) = schema.get_mut("properties") else { return };
    for argument in arguments.values_mut().filter_map(Value::as_object_mut) {
        argument.retain(|keyword, value| keyword != "format" && !value.is_null());
        let types = argument.get("type").and_then(Value::as_array);
        if let Some(only) = types.and_then(|types| types.iter().find(|name| *name != "null")).cloned() {
            argument.insert("type".to_owned(), only);
        }
    }
}

/// Treats null as an omitted argument, and names an argument of the wrong type without quoting its value.
pub(crate) fn check(schema: &JsonObject, arguments: &mut JsonObject) -> Result<(), ToolError> {
    arguments.retain(|_, value| !value.is_null());
    for (name, value) in arguments {
        let wanted = schema.get("properties").and_then(|all| all[name]["type"].as_str());
        let (fits, expected) = match wanted {
            Some("string") => (value.is_string(), "a string"),
            Some("integer") => (value.is_u64(), "a whole number that is not negative"),
            Some("boolean") => (value.is_boolean(), "true or false"),
            Some("object") => (
                value.as_object().is_some_and(|map| map.values().all(Value::is_string)),
                "an object of strings",
            ),
            Some("array") => (
                value.as_array().is_some_and(|items| items.iter().all(Value::is_string)),
                "an array of strings",
            ),
            _ => continue,
        };
        if !fits {
            return Err(ToolError::invalid(name, format_args!("must be {expected}")));
        }
    }
    Ok(())
}
