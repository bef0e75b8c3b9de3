//! Generates `docs/reference/cli.md` from the command tree, and tests that the file is current.

use std::fs;
use std::path::Path;

use clap::{Arg, Command};

/// If this variable is set, the test rewrites the file.
const UPDATE: &str = "UPDATE_CLI_REFERENCE";
/// The help heading of [`sandkeeper_cli_base::context::Globals`].
const GLOBAL: &str = "Global options";

fn reference() -> String {
    let mut root = crate::cli::command();
    root.build();
    let mut blocks = vec![
        "# CLI reference".to_owned(),
        format!(
            "This page is generated from the help text. After you change a command, regenerate it:\n\n\
             ```sh\n{UPDATE}=1 cargo test -p sandkeeper --lib reference\n```"
        ),
        "## sandkeeper".to_owned(),
    ];
    blocks.extend(overview(&root));
    blocks.push(format!("### {GLOBAL}"));
    blocks.push("Global options can appear before or after the subcommand.".to_owned());
    blocks.extend(argument_table(arguments(&root).filter(|arg| is_global(arg))));
    let globals = arguments(&root).filter(|arg| is_global(arg)).count();
    for command in subcommands(&root) {
        section(command, globals, &mut blocks);
    }
    blocks.join("\n\n") + "\n"
}

/// Appends the sections of a command and its subcommands. `globals` is the number of global options.
fn section(command: &Command, globals: usize, blocks: &mut Vec<String>) {
    blocks.push(format!("## {}", full_name(command)));
    blocks.extend(overview(command));
    let mut headings = Vec::new();
    for arg in arguments(command).filter(|arg| !is_global(arg)) {
        if !headings.contains(&arg.get_help_heading()) {
            headings.push(arg.get_help_heading());
        }
    }
    // Arguments without a heading come first.
    headings.sort_by_key(Option::is_some);
    for heading in headings {
        blocks.extend(heading.map(|heading| format!("{heading}:")));
        blocks.extend(argument_table(arguments(command).filter(|arg| arg.get_help_heading() == heading)));
    }
    let used: Vec<_> = arguments(command).filter(|arg| is_global(arg)).filter_map(Arg::get_long).collect();
    if used.is_empty() {
        blocks.push("This command uses no global options.".to_owned());
    } else if used.len() < globals {
        blocks.push(format!("This command uses only these global options: `--{}`.", used.join("`, `--")));
    }
    for subcommand in subcommands(command) {
        section(subcommand, globals, blocks);
    }
}

/// A command's description, usage, aliases, examples and subcommands.
fn overview(command: &Command) -> Vec<String> {
    let about = command.get_long_about().or(command.get_about()).expect("every command has a description");
    let mut blocks: Vec<_> = about.to_string().split("\n\n").map(sentence).collect();
    let usage = command.clone().render_usage().to_string();
    let usage: Vec<_> = usage.trim_start_matches("Usage:").lines().map(str::trim).collect();
    blocks.push(format!("```text\n{}\n```", usage.join("\n")));
    let aliases: Vec<_> = command.get_visible_aliases().collect();
    if !aliases.is_empty() {
        blocks.push(format!("Aliases: `{}`.", aliases.join("`, `")));
    }
    let after = command.get_after_help().map_or_default(ToString::to_string);
    for paragraph in after.split_terminator("\n\n") {
        blocks.push(match paragraph.strip_prefix("Examples:\n  ") {
            Some(examples) => format!("Examples:\n\n```sh\n{}\n```", examples.replace("\n  ", "\n")),
            None => sentence(paragraph),
        });
    }
    let rows = subcommands(command).map(|subcommand| {
        let anchor = full_name(subcommand).replace(' ', "-");
        let about = subcommand.get_about().map_or_default(ToString::to_string);
        vec![format!("[`{}`](#{anchor})", subcommand.get_name()), sentence(&about)]
    });
    blocks.extend(table(&["Command", "Description"], rows));
    blocks
}

fn argument_table<'a>(args: impl Iterator<Item = &'a Arg>) -> Option<String> {
    let args: Vec<_> = args.collect();
    let has_variables = args.iter().any(|arg| arg.get_env().is_some());
    let rows = args.iter().map(|arg| {
        let short = arg.get_short().map_or_default(|short| format!("-{short}, "));
        let variable = arg.get_env().map_or_default(|name| format!("`{}`", name.display()));
        let mut row = vec![format!("`{short}{arg}`"), description(arg)];
        row.extend(has_variables.then_some(variable));
        row
    });
    table(&["Argument", "Description", "Variable"][..2 + usize::from(has_variables)], rows)
}

/// An argument's help, possible values and default.
fn description(arg: &Arg) -> String {
    let help = arg.get_long_help().or(arg.get_help()).expect("every argument has help").to_string();
    let (help, described_default) = help.split_once(" [default: ").unwrap_or((&help, ""));
    let mut parts = vec![sentence(help)];
    if !arg.get_action().takes_values() {
        return parts.concat();
    }
    if !arg.is_hide_possible_values_set() {
        let values = arg.get_possible_values().into_iter().filter(|value| !value.is_hide_set());
        parts.extend(values.map(|value| match value.get_help() {
            Some(help) => format!("`{}`: {}", value.get_name(), sentence(&help.to_string())),
            None => format!("`{}`", value.get_name()),
        }));
    }
    let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    if let Some(default) = described_default.strip_suffix(']') {
        parts.push(format!("Default: {}", sentence(default)));
    } else if !defaults.is_empty() && !arg.is_hide_default_value_set() {
        parts.push(format!("Default: `{}`.", defaults.join(",")));
    }
    parts.join("<br>")
}

/// A Markdown table, or `None` without rows.
fn table(header: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Option<String> {
    let line = |row: Vec<String>| {
        let cells: Vec<_> = row.iter().map(|cell| cell.replace('|', "\\|")).collect();
        format!("| {} |", cells.join(" | "))
    };
    let rows: Vec<_> = rows.map(line).collect();
    let rule = " --- |".repeat(header.len());
    (!rows.is_empty()).then(|| format!("| {} |\n|{rule}\n{}", header.join(" | "), rows.join("\n")))
}

/// Restores the final period that clap strips.
fn sentence(text: &str) -> String {
    format!("{}.", text.trim().trim_end_matches('.'))
}

fn full_name(command: &Command) -> &str {
    command.get_bin_name().expect("the command tree is built")
}

fn subcommands(command: &Command) -> impl Iterator<Item = &Command> {
    let mut all: Vec<_> = command.get_subcommands().collect();
    all.sort_by_key(|command| command.get_display_order());
    all.into_iter().filter(|command| !command.is_hide_set() && command.get_name() != "help")
}

fn arguments(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set() && arg.get_id() != "help")
}

fn is_global(arg: &Arg) -> bool {
    arg.get_help_heading() == Some(GLOBAL)
}

#[test]
fn the_cli_reference_is_current() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/reference/cli.md");
    let generated = reference();
    if std::env::var_os(UPDATE).is_some() {
        fs::write(&path, &generated).unwrap();
    }
    let is_current = fs::read_to_string(&path).is_ok_and(|stored| stored == generated);
    assert!(is_current, "docs/reference/cli.md is stale; run this test with {UPDATE}=1 to regenerate it");
}
