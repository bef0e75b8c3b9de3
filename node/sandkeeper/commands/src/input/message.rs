//! Fills a create request from a tree. The protobuf descriptors drive this, so a new field needs no code here.

use std::collections::HashMap;

use prost_reflect::{
    DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, ReflectMessage, Value as Wire,
};
use sandkeeper_cli_base::document::{Error, Key, Node, Value};
use sandkeeper_cli_base::json::descriptor;
use sandkeeper_cli_base::parse;
use sandkeeper_proto::v1;

use super::{keys, scalars};

/// Reads the mapping that describes one sandbox.
pub fn create(node: &Node) -> Result<v1::CreateSandboxRequest, Error> {
    let request =
        descriptor("sandkeeper.v1.CreateSandboxRequest").map_err(|error| node.error(error.to_string()))?;
    read(request, node)?.transcode_to().map_err(|error| node.error(error.to_string()))
}

fn read(descriptor: MessageDescriptor, node: &Node) -> Result<DynamicMessage, Error> {
    let mut message = DynamicMessage::new(descriptor);
    Filler::default().fill(&mut message, node)?;
    Ok(message)
}

/// Fills one message and its singular submessages, and rejects a field that two keys set.
#[derive(Default)]
struct Filler {
    /// The path of the submessage that is being filled.
    path: Vec<String>,
    /// The key that set each field, by the field's path.
    set_by: HashMap<String, Key>,
}

impl Filler {
    fn fill(&mut self, message: &mut DynamicMessage, node: &Node) -> Result<(), Error> {
        for (key, value) in node.entries()? {
            let keys::Field { path, convert } = keys::resolve(&message.descriptor(), key)?;
            let result = match (&value.value, convert) {
                // In YAML, `home:` looks like a request for a home.
                (Value::Null, _) if matches!(path.as_str(), "home" | "disk") => {
                    Err(value.error("the value is empty; write true, false or a size such as 5GiB"))
                }
                // Leaving it unset would allow every connection.
                (Value::Null, _) if path == "egress.allow" => Err(value.error(
                    "the value is empty; list destinations in `egress-allow`, or write `no-egress: true`",
                )),
                (Value::Null, _) => Ok(()),
                (_, None) => self.set(message, &path, key, value),
                (_, Some(convert)) => convert(value).and_then(|value| match value.value {
                    Value::Null => Ok(()),
                    _ => self.set(message, &path, key, &value),
                }),
            };
            result.map_err(|error| error.within(&key.text))?;
        }
        Ok(())
    }

    /// Sets the field at `path`, such as `resources.cpu_millis`.
    fn set(&mut self, message: &mut DynamicMessage, path: &str, key: &Key, node: &Node) -> Result<(), Error> {
        let (name, rest) = path.split_once('.').map_or((path, None), |(name, rest)| (name, Some(rest)));
        let field = field(message, name, node)?;
        let mut alternatives =
            field.containing_oneof().into_iter().flat_map(|oneof| oneof.fields().collect::<Vec<_>>());
        if let Some(other) = alternatives.find(|other| *other != field && message.has_field(other)) {
            let other = other.name();
            return Err(Error::new(
                key.line,
                format!("`{name}` and `{other}` exclude each other; remove one"),
            ));
        }
        match (field.kind(), rest) {
            (Kind::Message(entry), Some(rest)) if field.is_map() => {
                insert(message, &field, &entry, &Key { line: key.line, text: rest.into() }, node)
            }
            (_, Some(rest)) => {
                self.inside(message, &field, node, |this, inner| this.set(inner, rest, key, node))
            }
            (Kind::Message(entry), None) if field.is_map() => {
                self.claim(name, key)?;
                pairs(&field, node)?.iter().try_for_each(|(key, value)| {
                    insert(message, &field, &entry, key, value).map_err(|error| error.within(&key.text))
                })
            }
            _ if field.is_list() => {
                if &*key.text != keys::GPUS {
                    self.claim(name, key)?;
                }
                items(&field, node)?.iter().enumerate().try_for_each(|(index, item)| {
                    push(message, &field, item).map_err(|error| error.within(&format!("[{index}]")))
                })
            }
            (Kind::Message(inner), None) if inner.name() == "OwnedVolume" && node.text().is_ok() => {
                self.owned_volume(message, &field, key, node)
            }
            (Kind::Message(inner), None) if inner.full_name() != scalars::DURATION => {
                self.inside(message, &field, node, |this, inner| this.fill(inner, node))
            }
            _ => {
                self.claim(name, key)?;
                message.set_field(&field, scalars::value(&field, node)?);
                Ok(())
            }
        }
    }

    /// Reads `true`, `false` or a size.
    fn owned_volume(
        &mut self,
        message: &mut DynamicMessage,
        field: &FieldDescriptor,
        key: &Key,
        node: &Node,
    ) -> Result<(), Error> {
        match scalars::boolean(node.text()?) {
            Some(true) => self.inside(message, field, node, |_, _| Ok(())),
            // This contradicts `home_size` and `home_from`.
            Some(false) => ["size_bytes", "from_snapshot"]
                .iter()
                .try_for_each(|name| self.claim(&format!("{}.{name}", field.name()), key)),
            None => self.set(message, &format!("{}.size_bytes", field.name()), key, &keys::size(node)?),
        }
    }

    /// Calls `work` with the submessage in `field`, which is created if it is unset.
    fn inside(
        &mut self,
        message: &mut DynamicMessage,
        field: &FieldDescriptor,
        node: &Node,
        work: impl FnOnce(&mut Self, &mut DynamicMessage) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let inner =
            message.get_field_mut(field).as_message_mut().ok_or_else(|| node.expected("a single value"))?;
        self.path.push(field.name().to_owned());
        let result = work(self, inner);
        self.path.pop();
        result
    }

    /// Records that `key` sets the field `name` of the current submessage.
    fn claim(&mut self, name: &str, key: &Key) -> Result<(), Error> {
        let path = self.path.iter().map(String::as_str).chain([name]).collect::<Vec<_>>().join(".");
        let earlier = self.set_by.insert(path.clone(), key.clone());
        let Some(first) = earlier else { return Ok(()) };
        let place = if first.line == key.line { String::new() } else { format!(" on line {}", first.line) };
        Err(Error::new(
            key.line,
            format!("`{}`{place} already sets {path}; remove one of the two", first.text),
        ))
    }
}

fn field(message: &DynamicMessage, name: &str, node: &Node) -> Result<FieldDescriptor, Error> {
    message
        .descriptor()
        .get_field_by_name(name)
        .ok_or_else(|| node.error(format!("there is no field {name}")))
}

/// The items of a list. A port or a volume may stand alone. A command may not, because nothing splits it into words.
fn items<'a>(field: &FieldDescriptor, node: &'a Node) -> Result<&'a [Node], Error> {
    match (&node.value, field.kind()) {
        (Value::List(items), _) => Ok(items),
        (_, Kind::String) => Err(node.expected("a list of words, such as [sh, -c, \"echo hello\"]")),
        _ => Ok(std::slice::from_ref(node)),
    }
}

/// Appends an item to a repeated field.
fn push(message: &mut DynamicMessage, list: &FieldDescriptor, item: &Node) -> Result<(), Error> {
    let value = match (list.kind(), item.text()) {
        (Kind::Message(inner), Ok(_)) if inner.name() == "VolumeMount" => {
            Wire::Message(read(inner, &keys::mount(item)?)?)
        }
        (Kind::Message(inner), _) => Wire::Message(read(inner, item)?),
        (_, Ok(text)) if list.name() == "exposed_ports" && text.contains(':') => {
            let parse::PublishedPort { host_port, port } = item.parse(parse::published_port)?;
            if let Some(host_port) = host_port {
                let host_ports = field(message, "host_ports", item)?;
                insert_once(message, &host_ports, Wire::I32(port), Wire::I32(host_port), item.line)?;
            }
            Wire::I32(port)
        }
        _ => scalars::value(list, item)?,
    };
    if let Wire::List(values) = message.get_field_mut(list) {
        values.push(value);
    }
    Ok(())
}

/// The entries of a map field: a mapping, or one or more `KEY=VALUE` as the flags take them.
fn pairs(field: &FieldDescriptor, node: &Node) -> Result<Vec<(Key, Node)>, Error> {
    let pair = |item: &Node| {
        let text = item.text().map_err(|_| item.expected("KEY=VALUE"))?;
        let (key, value) = parse::pair(text).map_err(|message| match field.name() {
            // The message quotes the text, which may be a value.
            "secret_envs" => item.error("expected KEY=VALUE"),
            _ => item.error(message),
        })?;
        let line = item.line;
        Ok((Key { line, text: key.into() }, Node { line, value: Value::Text(value.into()) }))
    };
    match &node.value {
        Value::Map(entries) => Ok(entries.to_vec()),
        Value::List(items) => items.iter().map(pair).collect(),
        _ => Ok(vec![pair(node)?]),
    }
}

fn insert(
    message: &mut DynamicMessage,
    map: &FieldDescriptor,
    entry: &MessageDescriptor,
    key: &Key,
    value: &Node,
) -> Result<(), Error> {
    let key = Node { line: key.line, value: Value::Text(key.text.clone()) };
    let wire_key = scalars::value(&entry.map_entry_key_field(), &key)?;
    insert_once(message, map, wire_key, scalars::value(&entry.map_entry_value_field(), value)?, key.line)
}

fn insert_once(
    message: &mut DynamicMessage,
    map: &FieldDescriptor,
    key: Wire,
    value: Wire,
    line: usize,
) -> Result<(), Error> {
    let entries = message.get_field_mut(map).as_map_mut();
    if let Some(entries) = entries
        && let Some(key) = key.into_map_key()
        && !entries.contains_key(&key)
    {
        entries.insert(key, value);
        return Ok(());
    }
    Err(Error::new(line, format!("this key occurs twice in {}; remove one", map.name())))
}
