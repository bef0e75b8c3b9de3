//! Reads sandbox files, which `docs/reference/sandbox-files.md` describes, into create requests.

mod edit;
mod keys;
mod message;
mod printed;
mod scalars;
#[cfg(test)]
mod tests;

use sandkeeper_cli_base::document::{self, Error, Node, Value};
use sandkeeper_proto::v1;

pub use self::edit::{overlay, unset};

/// The most sandboxes that the server accepts in one batch.
const MAX_BATCH: usize = 1000;

/// One sandbox of a file.
#[derive(Debug)]
pub struct Entry {
    /// The line on which it starts.
    pub line: usize,
    pub create: v1::CreateSandboxRequest,
    /// Messages for the user about values that the file does not determine.
    pub warnings: Vec<String>,
}

/// Reads a file of YAML or JSON.
pub fn batch(text: &str) -> Result<Vec<Entry>, Error> {
    let nodes = sandboxes(&document::parse(text)?)?;
    if nodes.is_empty() {
        return Err(Error::new(1, "the input describes no sandboxes"));
    }
    if let Some(excess) = nodes.get(MAX_BATCH) {
        return Err(excess.error(format!(
            "the input has {} sandboxes, which exceeds the batch limit of {MAX_BATCH}; split it into several batches, \
             or use --stream",
            nodes.len()
        )));
    }
    let read = |(index, node)| entry(node).map_err(|error| error.within(&format!("creates[{index}]")));
    nodes.iter().enumerate().map(read).collect()
}

/// Reads one line of JSON Lines.
pub fn line(text: &str) -> Result<Entry, Error> {
    match sandboxes(&document::parse_json(text.trim_end())?)?.as_slice() {
        [node] => entry(node),
        _ => Err(Error::new(1, "each line must describe exactly one sandbox; use --batch for a list")),
    }
}

/// The nodes that each describe one sandbox.
fn sandboxes(documents: &[Node]) -> Result<Vec<Node>, Error> {
    let mut nodes = Vec::new();
    for document in documents {
        let content = printed::content(document)?;
        match &content.value {
            Value::Null => {}
            Value::List(items) => {
                for item in items.iter() {
                    nodes.push(printed::content(item)?.clone());
                }
            }
            _ => nodes.push(content.clone()),
        }
    }
    Ok(nodes)
}

fn entry(node: &Node) -> Result<Entry, Error> {
    let (mut create, warnings) = match printed::specification(node)? {
        Some(specification) => {
            let mut create = message::create(&specification)?;
            printed::check_environment(node, &create)?;
            let warnings = printed::move_owned_volumes(&mut create);
            (create, warnings)
        }
        None => (message::create(node)?, Vec::new()),
    };
    if create.template.contains('/') && create.template_namespace.is_empty() {
        let template = sandkeeper_cli_base::parse::template(&create.template)
            .map_err(|why| node.error(format!("template: {why}")))?;
        create.template_namespace = template.namespace;
        create.template = template.name;
    }
    Ok(Entry { line: node.line, create, warnings })
}
