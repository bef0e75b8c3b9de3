//! Changes single fields of a create request. The protobuf descriptors drive this, so a new field needs no code here.

use prost_reflect::{DynamicMessage, MapKey, ReflectMessage, Value as Wire};
use sandkeeper_cli_base::document::Key;
use sandkeeper_cli_base::json::descriptor;
use sandkeeper_proto::v1;

use super::keys;

/// The messages whose fields have flags of their own. Any other message is replaced as a whole.
const MERGED_MESSAGES: [&str; 5] = ["Resources", "Probe", "OwnedVolume", "IdlePolicy", "SandboxOptions"];
/// The fields without which their message would be invalid, or would mean something else than the default.
const ESSENTIAL_FIELDS: [&str; 5] =
    ["egress.allow", "idle.timeout", "readiness.command.command", "readiness.http", "readiness.tcp.port"];
/// The options that are invalid without `on_expiry`.
const EXPIRY_OPTIONS: [&str; 3] = ["options.paused_retention", "options.resume_ttl", "options.auto_resume"];

/// Replaces the fields of `base` that are set in `given`. Maps are merged.
pub fn overlay(
    mut base: v1::CreateSandboxRequest,
    given: &v1::CreateSandboxRequest,
) -> anyhow::Result<v1::CreateSandboxRequest> {
    // Arguments belong to their command, and host ports to their ports, so they go with what is replaced.
    if !given.command.is_empty() {
        base.args.clear();
    }
    if !given.exposed_ports.is_empty() {
        base.host_ports.clear();
    }
    let mut merged = dynamic(&base)?;
    merge(&mut merged, &dynamic(given)?);
    Ok(merged.transcode_to()?)
}

fn merge(base: &mut DynamicMessage, given: &DynamicMessage) {
    for (field, value) in given.fields() {
        match (base.get_field_mut(&field), value) {
            (Wire::Map(base), Wire::Map(given)) => base.extend(given.clone()),
            (Wire::Message(base), Wire::Message(given))
                if MERGED_MESSAGES.contains(&given.descriptor().name()) =>
            {
                merge(base, given);
            }
            (base, given) => *base = given.clone(),
        }
    }
}

/// Clears what the key of a sandbox file sets. Returns the path of the cleared field.
pub fn unset(create: &mut v1::CreateSandboxRequest, key: &str) -> anyhow::Result<String> {
    let mut message = dynamic(create)?;
    let keys::Field { mut path, .. } =
        keys::resolve(&message.descriptor(), &Key { line: 0, text: key.into() })
            .map_err(|error| anyhow::anyhow!(error.message))?;
    if ESSENTIAL_FIELDS.contains(&path.as_str()) {
        path.truncate(path.find('.').unwrap_or(path.len()));
    }
    clear(&mut message, &path);
    if path == "options.on_expiry" {
        for option in EXPIRY_OPTIONS {
            clear(&mut message, option);
        }
    }
    *create = message.transcode_to()?;
    create.options.take_if(|options| **options == v1::SandboxOptions::default());
    match path.as_str() {
        "command" => create.args.clear(),
        "exposed_ports" => create.host_ports.clear(),
        _ => {}
    }
    Ok(path)
}

fn clear(message: &mut DynamicMessage, path: &str) {
    let Some((name, rest)) = path.split_once('.') else { return message.clear_field_by_name(path) };
    if !message.has_field_by_name(name) {
        return;
    }
    match message.get_field_by_name_mut(name) {
        Some(Wire::Message(inner)) => clear(inner, rest),
        Some(Wire::Map(entries)) => _ = entries.remove(&MapKey::String(rest.to_owned())),
        _ => {}
    }
}

fn dynamic(create: &v1::CreateSandboxRequest) -> anyhow::Result<DynamicMessage> {
    let mut message = DynamicMessage::new(descriptor("sandkeeper.v1.CreateSandboxRequest")?);
    message.transcode_from(create)?;
    Ok(message)
}
