//! Turns the options of `annotations.proto` into Rust tables.

use std::error::Error;
use std::fmt::Write;

use prost_types::FileDescriptorSet;
use protox::prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, ReflectMessage, Value};

const PUBLIC_PACKAGE: &str = "sandkeeper.v1";

/// The source of `rpc::ALL`, and of an implementation of `rpc::Unary` for each request of a unary RPC.
pub(crate) fn rpcs(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let mut rows = String::new();
    let mut unary = String::new();
    for service in pool.services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            let client_streaming = method.is_client_streaming();
            let server_streaming = method.is_server_streaming();
            let is_public = service.package_name() == PUBLIC_PACKAGE;
            let rule = if is_public { format!("Some({})", rule(pool, &method)?) } else { "None".to_owned() };
            let is_unary = is_public && !client_streaming && !server_streaming;
            let may_be_multiplexed = is_unary && method.input().get_field_by_name("request_id").is_some();
            writeln!(
                rows,
                "Rpc {{ path: {path:?}, client_streaming: {client_streaming}, server_streaming: {server_streaming}, \
                 may_be_multiplexed: {may_be_multiplexed}, rule: {rule} }},"
            )?;
            if is_unary {
                let read = match method.input().get_field_by_name("read") {
                    Some(_) => "fn read_options(&self) -> Option<v1::ReadOptions> { self.read }",
                    // The trait's default applies.
                    None => "",
                };
                writeln!(
                    unary,
                    "impl Unary for v1::{} {{ const PATH: &'static str = {path:?}; type Response = v1::{}; {read} }}",
                    method.input().name(),
                    method.output().name()
                )?;
            }
        }
    }
    Ok(format!("/// Every RPC of the .proto files.\npub const ALL: &[Rpc] = &[\n{rows}];\n{unary}"))
}

fn rule(pool: &DescriptorPool, method: &MethodDescriptor) -> Result<String, Box<dyn Error>> {
    let extension =
        pool.get_extension_by_name("sandkeeper.v1.rule").ok_or("the option `rule` is not defined")?;
    let options = method.options();
    let rule = options.get_extension(&extension);
    let rule = rule.as_message().ok_or("the option `rule` is not a message")?;
    let callers = variants(rule, "callers", "Callers").filter(|callers| !callers.is_empty());
    let callers = callers
        .ok_or_else(|| format!("{} needs `option (rule) = {{callers: [...]}};`", method.full_name()))?;
    let limit = variants(rule, "limit", "Limit").ok_or("a rule has no limit")?;
    let at_most_once = rule.has_field_by_name("at_most_once");
    let without_quorum = rule.has_field_by_name("without_quorum");
    Ok(format!(
        "Rule {{ callers: &[{callers}], limit: {limit}, at_most_once: {at_most_once}, without_quorum: {without_quorum} }}"
    ))
}

/// The values of an enum field, as a list of variants of the Rust enum `name`.
fn variants(message: &DynamicMessage, field: &str, name: &str) -> Option<String> {
    let field = message.descriptor().get_field_by_name(field)?;
    let kind = field.kind();
    let value = message.get_field(&field);
    let variant = |value: &Value| {
        let value = kind.as_enum()?.get_value(value.as_enum_number()?)?;
        let words = value.name().split('_').map(|word| word[..1].to_owned() + &word[1..].to_lowercase());
        Some(format!("{name}::{}", words.collect::<String>()))
    };
    let values = value.as_list().unwrap_or(std::slice::from_ref(&*value));
    Some(values.iter().map(variant).collect::<Option<Vec<_>>>()?.join(", "))
}

/// The source of `SandboxOptions::versions`.
pub(crate) fn options(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let since =
        pool.get_extension_by_name("sandkeeper.v1.since").ok_or("the option `since` is not defined")?;
    let message =
        pool.get_message_by_name("sandkeeper.v1.SandboxOptions").ok_or("SandboxOptions is not defined")?;
    let mut rows = String::new();
    for field in message.fields() {
        let version = field.options().get_extension(&since).as_u64().filter(|version| *version > 0);
        let version =
            version.ok_or_else(|| format!("{} needs `[(since) = CLUSTER_VERSION]`", field.full_name()))?;
        writeln!(rows, "({version}, {0:?}, self.{0} != Self::default().{0}),", field.name())?;
    }
    Ok(format!(
        "impl SandboxOptions {{
            /// For each option: the first cluster version that knows it, its name, and whether it is set.
            pub fn versions(&self) -> Vec<(u64, &'static str, bool)> {{ vec![{rows}] }}
        }}"
    ))
}

/// Removes the files that only define annotations. `prost_types` has already dropped their uses.
pub(crate) fn remove_definitions(mut descriptors: FileDescriptorSet) -> FileDescriptorSet {
    let is_kept =
        |name: &str| !["sandkeeper/v1/annotations.proto", "google/protobuf/descriptor.proto"].contains(&name);
    descriptors.file.retain(|file| is_kept(file.name()));
    for file in &mut descriptors.file {
        file.dependency.retain(|name| is_kept(name));
    }
    descriptors
}
