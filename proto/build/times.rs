//! Turns the option `cluster_time` into tables that say where a response has such fields.

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt::Write;

use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind, MessageDescriptor, ServiceDescriptor};

/// The source of `times::layout_of`, and of the layouts that it returns.
pub(crate) fn layouts(pool: &DescriptorPool) -> Result<String, Box<dyn Error>> {
    let option = pool
        .get_extension_by_name("sandkeeper.v1.cluster_time")
        .ok_or("the option `cluster_time` is not defined")?;
    let is_time = |field: &FieldDescriptor| field.options().get_extension(&option).as_bool() == Some(true);

    // The messages that contain a time at any depth.
    let mut timed = BTreeSet::new();
    let timed_message = |field: &FieldDescriptor, timed: &BTreeSet<String>| {
        field.kind().as_message().map(name_of).filter(|name| timed.contains(name))
    };
    while let Some(found) = pool.all_messages().find(|message| {
        !timed.contains(&name_of(message))
            && message.fields().any(|field| is_time(&field) || timed_message(&field, &timed).is_some())
    }) {
        timed.insert(name_of(&found));
    }

    let mut source = String::new();
    for message in pool.all_messages().filter(|message| timed.contains(&name_of(message))) {
        let mut fields = String::new();
        for field in message.fields() {
            if let Some(name) = timed_message(&field, &timed) {
                write!(fields, "({}, Field::Message(&{name})),", field.number())?;
            } else if is_time(&field) {
                if field.kind() != Kind::Int64 || field.is_list() {
                    return Err(format!("{} must be a single int64", field.full_name()).into());
                }
                write!(fields, "({}, Field::Time),", field.number())?;
            }
        }
        writeln!(source, "#[allow(dead_code)] static {}: Layout = Layout(&[{fields}]);", name_of(&message))?;
    }
    source += "/// The layout of the responses of an RPC. `None` if they have no cluster time.\n";
    source += "pub fn layout_of(path: &str) -> Option<&'static Layout> { match path {\n";
    // Agents compare cluster times with each other, and must get them as they are.
    let serves_clients = |service: &ServiceDescriptor| {
        service.package_name() == "sandkeeper.v1" && service.name() != "AgentService"
    };
    for service in pool.services().filter(serves_clients) {
        for method in service.methods().filter(|method| timed.contains(&name_of(&method.output()))) {
            let layout = name_of(&method.output());
            writeln!(source, "\"/{}/{}\" => Some(&{layout}),", service.full_name(), method.name())?;
        }
    }
    Ok(source + "_ => None } }")
}

fn name_of(message: &MessageDescriptor) -> String {
    message.full_name().replace('.', "_").to_uppercase()
}
