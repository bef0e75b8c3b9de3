//! Turns the output of `get`, `list` and `create` back into specifications.

use sandkeeper_cli_base::document::{Error, Key, Node, Value};
use sandkeeper_cli_base::json::descriptor;
use sandkeeper_proto::v1;

use super::keys::snake_case;
use super::scalars::boolean;

/// The keys of a response that hold its sandboxes.
const CONTENT: [&str; 2] = ["sandbox", "sandboxes"];
/// The responses whose other fields are ignored. Together they have all fields of the responses of batches.
const RESPONSES: [&str; 3] = [
    "sandkeeper.v1.CreateSandboxResponse",
    "sandkeeper.v1.GetSandboxResponse",
    "sandkeeper.v1.ListSandboxesResponse",
];
/// The fields that describe the original create call. A batch allows neither a request ID nor the mode STRONG, and a
/// printed sandbox already has everything that it got from its template.
const CALL_FIELDS: [&str; 4] = ["request_id", "mode", "template", "no_memory_snapshot"];

/// The sandbox or the list of sandboxes in a response. Any other node is its own content.
pub fn content(node: &Node) -> Result<&Node, Error> {
    let Value::Map(entries) = &node.value else { return Ok(node) };
    let Some((found, content)) = entries.iter().find(|(key, _)| CONTENT.contains(&&*key.text)) else {
        return Ok(node);
    };
    // As in Compose files, keys that start with `x-` are a place for anchors.
    let ignored = |key: &Key| key.text.starts_with("x-") || is_metadata(&snake_case(&key.text));
    match entries.iter().find(|(key, _)| key.text != found.text && !ignored(key)) {
        Some((key, _)) => Err(Error::new(
            key.line,
            format!("the key `{}` is not allowed beside `{}`; set it in each sandbox", key.text, found.text),
        )),
        None => Ok(content),
    }
}

fn is_metadata(name: &str) -> bool {
    let has_field =
        |response| descriptor(response).is_ok_and(|response| response.get_field_by_name(name).is_some());
    !CONTENT.contains(&name) && RESPONSES.into_iter().any(has_field)
}

/// A printed sandbox without its status, or `None` if the node is not a printed sandbox.
pub fn specification(node: &Node) -> Result<Option<Node>, Error> {
    let entries = node.entries()?;
    if !entries.iter().any(|(key, _)| snake_case(&key.text) == "sandbox_id") {
        return Ok(None);
    }
    let describe = |name| descriptor(name).map_err(|error| node.error(error.to_string()));
    let sandbox = describe("sandkeeper.v1.Sandbox")?;
    let request = describe("sandkeeper.v1.CreateSandboxRequest")?;
    let keep = |(key, value): &&(Key, Node)| {
        let name = snake_case(&key.text);
        let is_status =
            sandbox.get_field_by_name(&name).is_some() && request.get_field_by_name(&name).is_none();
        let never_expires = name == "expire_time" && value.text().is_ok_and(|time| time == "0");
        !(is_status || never_expires || CALL_FIELDS.contains(&name.as_str()))
    };
    Ok(Some(Node { line: node.line, value: Value::Map(entries.iter().filter(keep).cloned().collect()) }))
}

/// Fails if `create` lacks values that were withheld from `printed`: its secrets, or the environment for a viewer.
pub fn check_environment(printed: &Node, create: &v1::CreateSandboxRequest) -> Result<(), Error> {
    let sandbox = &create.name;
    for (key, node) in printed.entries()? {
        let problem = match (snake_case(&key.text).as_str(), &node.value) {
            ("envs_redacted", _) if node.text().is_ok_and(|text| boolean(text) == Some(true)) => format!(
                "{sandbox} was printed for a viewer, without its environment values; fill in `envs`, then remove `{}`",
                key.text
            ),
            ("secret_env_names", Value::List(names)) => {
                let mut names = names.iter().filter_map(|name| name.text().ok());
                let Some(name) = names.find(|name| !create.secret_envs.contains_key(*name)) else { continue };
                format!(
                    "{sandbox} has the secret {name}, whose value is never printed; set it in `secret_envs`, or remove \
                     it from `{}`",
                    key.text
                )
            }
            _ => continue,
        };
        return Err(Error::new(key.line, problem));
    }
    Ok(())
}

/// Moves the home and the disk from the printed list of volumes to their own fields. Returns a warning for each whose
/// size is unknown.
pub fn move_owned_volumes(create: &mut v1::CreateSandboxRequest) -> Vec<String> {
    let mut warnings = Vec::new();
    for mount in std::mem::take(&mut create.volumes) {
        let (key, owned) = match mount.kind() {
            v1::VolumeKind::Home => ("home", &mut create.home),
            v1::VolumeKind::Disk => ("disk", &mut create.disk),
            v1::VolumeKind::Machine => continue,
            v1::VolumeKind::Named | v1::VolumeKind::Unspecified => {
                create.volumes.push(v1::VolumeMount { volume_id: String::new(), kind: 0, ..mount });
                continue;
            }
        };
        if owned.is_none() {
            *owned = Some(v1::OwnedVolume::default());
            warnings.push(format!(
                "warning: {} gets an empty {key} of the default size; add `{key}: SIZE` to set the size, or use \
                 `sandkeeper fork` to copy the data",
                create.name
            ));
        }
    }
    warnings
}
