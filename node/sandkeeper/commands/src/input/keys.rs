//! The keys of a sandbox file: the fields of the API's messages, and the flags of `create` as aliases for them.

use prost_reflect::MessageDescriptor;
use sandkeeper_cli_base::document::{Error, Key, Node, Value};
use sandkeeper_cli_base::parse::{self, ParseError};
use sandkeeper_cli_base::suggest::{did_you_mean, nearest};
use sandkeeper_egress_rules::HeaderRule;
use sandkeeper_proto::v1;
use sandkeeper_vocabulary::labels::{self, PREVIEW_HOST, PREVIEW_ORIGINS, PUBLIC_PORTS};
use sandkeeper_vocabulary::previews::PreviewOptions;

use super::scalars::{boolean, integer};
use crate::{preview_origins, previews};

/// Rewrites a value from the form of a flag to the form of its field.
type Convert = fn(&Node) -> Result<Node, Error>;
/// A key, the path of the field or the reserved label that it sets, and the conversion of its value if it needs one.
type Alias = (&'static str, &'static str, Option<Convert>);

/// What a viewer gets in place of a header's value.
const HIDDEN_VALUE: &str = "***";
/// The one key that adds to a list which another key may set too, as its flag does.
pub const GPUS: &str = "gpus";

const CREATE_ALIASES: &[Alias] = &[
    ("agent_label", "agent_selector", None),
    ("agent_labels", "agent_selector", None),
    ("cpu", "resources.cpu_millis", Some(cpu)),
    ("device", "options.devices", Some(devices)),
    ("devices", "options.devices", Some(devices)),
    ("egress_allow", "egress.allow", Some(destinations)),
    ("egress_deny", "options.egress_deny", Some(destinations)),
    ("egress_header", "options.egress_headers", Some(headers)),
    ("egress_headers", "options.egress_headers", Some(headers)),
    ("env", "envs", None),
    (GPUS, "options.devices", Some(gpus)),
    ("grace", "termination_grace", None),
    ("home_from", "home.from_snapshot", None),
    ("home_size", "home.size_bytes", Some(volume_size)),
    ("idle_action", "idle.action", None),
    ("idle_cpu", "options.idle_cpu_millis", Some(cpu)),
    ("idle_timeout", "idle.timeout", None),
    ("label", "labels", None),
    ("memory", "resources.memory_bytes", Some(size)),
    ("mount_host", "options.mount_hosts", Some(mounts)),
    ("mount_image", "options.mount_images", Some(mounts)),
    ("no_egress", "egress.allow", Some(no_networks)),
    ("pool", "pool_ref", None),
    ("port", "exposed_ports", None),
    ("ports", "exposed_ports", None),
    ("preview_host", PREVIEW_HOST, Some(preview_host)),
    ("preview_origin", PREVIEW_ORIGINS, Some(origin_list)),
    ("preview_origins", PREVIEW_ORIGINS, Some(origin_list)),
    ("public_port", PUBLIC_PORTS, Some(port_list)),
    ("public_ports", PUBLIC_PORTS, Some(port_list)),
    ("read_only", "read_only_root", None),
    ("ready_command", "readiness.command.command", Some(shell_command)),
    ("ready_delay", "readiness.initial_delay", None),
    ("ready_failures", "readiness.failure_threshold", None),
    ("ready_http", "readiness.http", Some(http_check)),
    ("ready_period", "readiness.period", None),
    ("ready_tcp", "readiness.tcp.port", None),
    ("ready_timeout", "readiness.timeout", None),
    ("recovery_timeout", "recovery_timeout_seconds", Some(seconds)),
    ("secret_env", "secret_envs", None),
    ("volume", "volumes", None),
];
const RESOURCES_ALIASES: &[Alias] =
    &[("cpu", "cpu_millis", Some(cpu)), ("memory", "memory_bytes", Some(size))];
const OPTIONS_ALIASES: &[Alias] = &[
    ("devices", "devices", Some(devices)),
    ("egress_deny", "egress_deny", Some(destinations)),
    ("egress_headers", "egress_headers", Some(headers)),
];
const OWNED_VOLUME_ALIASES: &[Alias] = &[("size", "size_bytes", Some(size))];

/// The field that a key sets.
pub struct Field {
    /// Such as `resources.cpu_millis`. The last part may be the key of a map's entry.
    pub path: String,
    pub convert: Option<Convert>,
}

/// The field that `key` sets in `message`.
pub fn resolve(message: &MessageDescriptor, key: &Key) -> Result<Field, Error> {
    let name = snake_case(&key.text);
    let aliases = match message.name() {
        "CreateSandboxRequest" => CREATE_ALIASES,
        "Resources" => RESOURCES_ALIASES,
        "SandboxOptions" => OPTIONS_ALIASES,
        "OwnedVolume" => OWNED_VOLUME_ALIASES,
        _ => &[],
    };
    if let Some((_, path, convert)) = aliases.iter().find(|(alias, ..)| *alias == name) {
        let path =
            if path.starts_with(labels::PREFIX) { format!("labels.{path}") } else { (*path).to_owned() };
        return Ok(Field { path, convert: *convert });
    }
    if message.get_field_by_name(&name).is_some() {
        return Ok(Field { path: name, convert: None });
    }
    // An option is also a key of the sandbox itself, as its flag is.
    let options = message.get_field_by_name("options").map(|options| options.kind());
    if options.is_some_and(|kind| kind.as_message().is_some_and(|all| all.get_field_by_name(&name).is_some()))
    {
        return Ok(Field { path: format!("options.{name}"), convert: None });
    }
    let fields: Vec<_> = message.fields().collect();
    let fields = || fields.iter().map(prost_reflect::FieldDescriptor::name);
    let hint = match nearest(&key.text, fields().chain(aliases.iter().map(|(alias, ..)| *alias))) {
        Some(name) => format!("did you mean `{name}`?"),
        None => did_you_mean(&key.text, fields()),
    };
    Err(Error::new(key.line, format!("unknown key `{}`; {hint}", key.text)))
}

/// Converts `workingDir` and `working-dir` to `working_dir`.
pub fn snake_case(key: &str) -> String {
    let mut name = String::with_capacity(key.len());
    for c in key.chars() {
        match c {
            '-' => name.push('_'),
            'A'..='Z' => name.extend(['_', c.to_ascii_lowercase()]),
            _ => name.push(c),
        }
    }
    name
}

/// Expands `NAME:/PATH[:ro]` to the fields of a volume mount.
pub fn mount(node: &Node) -> Result<Node, Error> {
    let mount = parse::mount(node.text()?).map_err(|message| node.error(message))?;
    Ok(mapping(
        node,
        [("volume", mount.volume), ("path", mount.path), ("read_only", mount.read_only.to_string())],
    ))
}

fn cpu(node: &Node) -> Result<Node, Error> {
    Ok(text(node, &node.parse(parse::cpu)?.to_string()))
}

/// Converts a size to bytes. Like the flags, it rejects a small number without a unit.
pub fn size(node: &Node) -> Result<Node, Error> {
    let bytes =
        node.parse(|size| parse::size(&integer(size).map_or(size.to_owned(), |bytes| bytes.to_string())))?;
    Ok(text(node, &bytes.to_string()))
}

fn volume_size(node: &Node) -> Result<Node, Error> {
    Ok(text(node, &node.parse(parse::volume_size)?.to_string()))
}

/// The API reads 0 as the default, so 0 is rejected as it is for the flag.
fn seconds(node: &Node) -> Result<Node, Error> {
    let duration = node.parse(parse::duration)?;
    if duration.is_zero() || duration.subsec_nanos() != 0 {
        return Err(node.expected("a whole number of seconds, at least 1s"));
    }
    Ok(text(node, &duration.as_secs().to_string()))
}

/// The items of a list, or the one value that stands for it.
fn items(node: &Node) -> &[Node] {
    if let Value::List(items) = &node.value { items } else { std::slice::from_ref(node) }
}

fn port_list(node: &Node) -> Result<Node, Error> {
    let ports = items(node).iter().map(|item| item.parse(previews::public_port));
    let options = PreviewOptions { public_ports: ports.collect::<Result<_, _>>()?, ..Default::default() };
    Ok(label_value(node, &options, PUBLIC_PORTS))
}

fn preview_host(node: &Node) -> Result<Node, Error> {
    let options = PreviewOptions { host: Some(node.parse(preview_origins::host)?), ..Default::default() };
    Ok(label_value(node, &options, PREVIEW_HOST))
}

fn origin_list(node: &Node) -> Result<Node, Error> {
    let origins = items(node).iter().map(|item| item.parse(preview_origins::origin));
    let options = PreviewOptions { origins: origins.collect::<Result<_, _>>()?, ..Default::default() };
    Ok(label_value(node, &options, PREVIEW_ORIGINS))
}

/// The value of one label of `options`. An empty list sets the label to an empty text.
fn label_value(at: &Node, options: &PreviewOptions, label: &str) -> Node {
    text(at, options.to_labels().get(label).map_or("", String::as_str))
}

/// As in the flags, commas also separate destinations.
fn destinations(node: &Node) -> Result<Node, Error> {
    let mut all = Vec::new();
    for item in items(node) {
        let parsed =
            item.parse(|list| list.split(',').map(parse::destination).collect::<Result<Vec<_>, _>>())?;
        all.extend(parsed.iter().map(|destination| text(item, destination)));
    }
    Ok(Node { line: node.line, value: Value::List(all.into()) })
}

fn headers(node: &Node) -> Result<Node, Error> {
    let rule = |text: &str| match text.parse::<HeaderRule>().map_err(ParseError::new)? {
        rule if rule.value == HIDDEN_VALUE => {
            Err(format!("the value of {} was hidden from a viewer; fill it in", rule.name).into())
        }
        rule => Ok(rule.to_string()),
    };
    let rules = items(node).iter().map(|item| Ok(text(item, &item.parse(rule)?)));
    Ok(Node { line: node.line, value: Value::List(rules.collect::<Result<_, Error>>()?) })
}

fn mounts(node: &Node) -> Result<Node, Error> {
    let mounts = items(node).iter().map(|item| Ok(text(item, item.text()?)));
    Ok(Node { line: node.line, value: Value::List(mounts.collect::<Result<_, Error>>()?) })
}

fn devices(node: &Node) -> Result<Node, Error> {
    let devices = items(node).iter().map(|item| Ok(text(item, &item.parse(parse::device)?)));
    Ok(Node { line: node.line, value: Value::List(devices.collect::<Result<_, Error>>()?) })
}

fn gpus(node: &Node) -> Result<Node, Error> {
    devices(&text(node, &node.parse(parse::gpus)?))
}

/// `true` allows no network, and `false` sets nothing.
fn no_networks(node: &Node) -> Result<Node, Error> {
    let forbids = boolean(node.text()?).ok_or_else(|| node.expected("true or false"))?;
    Ok(Node { line: node.line, value: if forbids { Value::List([].into()) } else { Value::Null } })
}

fn shell_command(node: &Node) -> Result<Node, Error> {
    let words = ["sh", "-c", node.text()?].map(|word| text(node, word));
    Ok(Node { line: node.line, value: Value::List(words.into()) })
}

fn http_check(node: &Node) -> Result<Node, Error> {
    let v1::HttpCheck { port, path } = node.parse(parse::http_check)?;
    Ok(mapping(node, [("port", port.to_string()), ("path", path)]))
}

fn text(at: &Node, text: &str) -> Node {
    Node { line: at.line, value: Value::Text(text.into()) }
}

fn mapping<const N: usize>(at: &Node, fields: [(&str, String); N]) -> Node {
    let entries = fields.map(|(key, value)| (Key { line: at.line, text: key.into() }, text(at, &value)));
    Node { line: at.line, value: Value::Map(entries.into()) }
}
