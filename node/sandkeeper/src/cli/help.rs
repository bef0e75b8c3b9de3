//! The top-level help, which lists the commands under headings. clap itself has only one list.

use std::fmt::Write;

use clap::Command;

/// The headings and their commands. The first are the common ones.
pub(super) const GROUPS: [(&str, &[&str]); 11] = [
    ("Common commands", &["dev", "run", "create", "list", "get", "logs", "exec", "terminate", "doctor"]),
    (
        "Sandbox lifecycle",
        &["update", "stop", "start", "suspend", "resume", "reset", "fork", "wait", "explain"],
    ),
    (
        "Inside a sandbox",
        &["activity", "attach", "process", "cp", "files", "port-forward", "preview", "stats"],
    ),
    ("Images, templates, volumes and events", &["image", "template", "volume", "history", "watch"]),
    ("Jobs", &["judge"]),
    ("Network access", &["egress", "secret"]),
    ("Access", &["login", "context", "whoami", "token", "issuer", "owner", "ssh-key", "tls"]),
    ("Namespaces", &["namespace", "quota", "usage"]),
    ("Cluster operations", &["cluster", "agents", "capacity", "inspect", "bench"]),
    ("Servers", &["setup", "server", "agent", "gateway", "mcp"]),
    ("Shell", &["completion", "man", "version"]),
];

/// The width of the column of names.
const NAME_WIDTH: usize = 12;

/// The help template of the command tree `root`.
pub fn template(root: &Command) -> String {
    let heading = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let mut text = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (group, names) in GROUPS {
        let _ = write!(text, "\n{heading}{group}:{heading:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            let aliases: Vec<_> = command.get_visible_aliases().collect();
            let aliases = if aliases.is_empty() {
                String::new()
            } else {
                format!(" [aliases: {}]", aliases.join(", "))
            };
            let _ = writeln!(text, "  {literal}{name:NAME_WIDTH$}{literal:#}  {about}{aliases}");
        }
    }
    let _ = write!(text, "\n{heading}Global options:{heading:#}\n{{options}}{{after-help}}");
    text
}
