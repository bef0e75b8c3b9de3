//! Generates `docs/reference/grpc.md` from the .proto files, and tests that the page is current.

use std::collections::HashMap;
use std::fmt::Write;
use std::fs;
use std::path::Path;

use prost_types::SourceCodeInfo;
use sandkeeper_proto::prost_reflect::{
    EnumDescriptor, FieldDescriptor, FileDescriptor, Kind, MessageDescriptor, ServiceDescriptor,
};
use sandkeeper_proto::rpc::{Callers, Limit};

/// If this variable is set, the test rewrites the page.
const UPDATE: &str = "UPDATE_GRPC_REFERENCE";
const PACKAGE: &str = "sandkeeper.v1";

/// The comments of one file, by the path of what they describe.
struct Comments(HashMap<Vec<i32>, String>);

impl Comments {
    fn for_file(file: &FileDescriptor) -> Self {
        let SourceCodeInfo { location } = file.file_descriptor_proto().source_code_info.clone().unwrap();
        let one_line = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let escaped = |text: &str| {
            let text = one_line(text).replace('|', "\\|");
            let parts = text.split('`').enumerate();
            let parts = parts.map(|(index, part)| match index % 2 {
                0 => part.replace('<', "&lt;").replace('*', "\\*"),
                _ => part.to_owned(),
            });
            parts.collect::<Vec<_>>().join("`")
        };
        Self(location.iter().map(|found| (found.path.clone(), escaped(found.leading_comments()))).collect())
    }

    fn at(&self, path: &[i32]) -> &str {
        self.0.get(path).map_or("", String::as_str)
    }

    fn heading(&self, full_name: &str, path: &[i32]) -> String {
        format!("\n### {}\n\n{}", short(full_name), self.at(path)).trim_end().to_owned() + "\n"
    }
}

fn short(full_name: &str) -> &str {
    full_name.strip_prefix("sandkeeper.v1.").unwrap_or(full_name)
}

fn link(full_name: &str) -> String {
    match short(full_name) {
        name if name == full_name => name.to_owned(),
        name => format!("[{name}](#{})", name.replace('.', "").to_lowercase()),
    }
}

fn type_of(field: &FieldDescriptor) -> String {
    let name = match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            return format!(
                "map of {} to {}",
                type_of(&entry.map_entry_key_field()),
                type_of(&entry.map_entry_value_field())
            );
        }
        Kind::Message(message) => link(message.full_name()),
        Kind::Enum(values) => link(values.full_name()),
        scalar => format!("{scalar:?}"),
    };
    match field.containing_oneof() {
        Some(oneof) if oneof.is_synthetic() => format!("optional {name}"),
        Some(oneof) => format!("{name}, in oneof `{}`", oneof.name()),
        None if field.is_list() => format!("repeated {name}"),
        None => name,
    }
}

fn roles(callers: Callers) -> &'static str {
    match callers {
        Callers::Admins => "admin",
        Callers::Operators => "admin, operator",
        Callers::Writers => "admin, operator, user",
        Callers::FleetReaders => "admin, operator, viewer of all namespaces",
        Callers::Readers => "admin, operator, user, viewer",
        Callers::Gateways => "gateway",
        Callers::JoinTokens => "join token",
        Callers::Agents => "agent",
        Callers::Nodes => "control node",
        Callers::Anybody => "anybody",
        other => panic!("name the roles of {other:?}"),
    }
}

fn service(page: &mut String, comments: &Comments, service: &ServiceDescriptor) {
    *page += &comments.heading(service.full_name(), service.path());
    *page += "\n| RPC | Request | Response | Callers | Limit | Description |\n| --- | --- | --- | --- | --- | --- |\n";
    for method in service.methods() {
        let rpc = super::find(&format!("/{}/{}", service.full_name(), method.name())).unwrap();
        let rule = rpc.rule.unwrap();
        let side = |streams, name: &str| format!("{}{}", if streams { "stream of " } else { "" }, link(name));
        let request = side(rpc.client_streaming, method.input().full_name());
        let response = side(rpc.server_streaming, method.output().full_name());
        let callers = rule.callers.iter().copied().map(roles).collect::<Vec<_>>().join(", ");
        let limit = if rule.limit == Limit::Other {
            String::new()
        } else {
            format!("{:?}", rule.limit).to_lowercase()
        };
        let name = method.name();
        let text = comments.at(method.path());
        writeln!(page, "| `{name}` | {request} | {response} | {callers} | {limit} | {text} |").unwrap();
    }
}

fn message(page: &mut String, comments: &Comments, described: &MessageDescriptor) {
    *page += &comments.heading(described.full_name(), described.path());
    *page += match described.fields().len() {
        0 => "\nIt has no fields.\n",
        _ => "\n| Field | Type | Description |\n| --- | --- | --- |\n",
    };
    for field in described.fields() {
        writeln!(page, "| `{}` | {} | {} |", field.name(), type_of(&field), comments.at(field.path()))
            .unwrap();
    }
    for child in described.child_messages().filter(|child| !child.is_map_entry()) {
        message(page, comments, &child);
    }
    described.child_enums().for_each(|child| enumeration(page, comments, &child));
}

fn enumeration(page: &mut String, comments: &Comments, described: &EnumDescriptor) {
    *page += &comments.heading(described.full_name(), described.path());
    *page += "\n| Value | Description |\n| --- | --- |\n";
    for value in described.values() {
        writeln!(page, "| `{}` | {} |", value.name(), comments.at(value.path())).unwrap();
    }
}

fn reference() -> String {
    let pool = sandkeeper_proto::descriptor_pool();
    let files = pool.files().filter(|file| file.package_name() == PACKAGE);
    let mut files: Vec<_> = files.map(|file| (Comments::for_file(&file), file)).collect();
    files.sort_by_key(|(_, file)| file.name().to_owned());
    let mut page = format!(
        "# gRPC reference\n\n\
         This page lists every service and message of the package `{PACKAGE}`. [gRPC API](api.md) explains errors, retries and\n\
         streams. The column Callers applies to a [secured cluster](../operate/access.md), where a gateway that acts for a namespace\n\
         is a user. The column Limit names the [per-user limit](limits.md) that a call counts towards, if it is not the ordinary one.\n\n\
         The page is generated from the `.proto` files. After you change one, regenerate it:\n\n\
         ```sh\n{UPDATE}=1 cargo test -p sandkeeper-control-ingress --lib reference\n```\n\n## Services\n"
    );
    for (comments, file) in &files {
        file.services().for_each(|found| service(&mut page, comments, &found));
    }
    for (comments, file) in &files {
        writeln!(page, "\n## Types of {}", file.name().rsplit('/').next().unwrap()).unwrap();
        file.messages().for_each(|found| message(&mut page, comments, &found));
        file.enums().for_each(|found| enumeration(&mut page, comments, &found));
    }
    page
}

#[test]
fn the_grpc_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/grpc.md");
    let page = reference();
    if std::env::var_os(UPDATE).is_some() {
        fs::write(&path, &page).unwrap();
    }
    let is_current = fs::read_to_string(path).unwrap() == page;
    assert!(is_current, "docs/reference/grpc.md is stale; run this test with {UPDATE}=1 to regenerate it");
}
