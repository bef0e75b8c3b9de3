//! What `-h` prints: a summary of a command that fits on a screen. `--help` prints the whole help.
//!
//! The summary derives from the command's definition. It has as many options as fit, starting with those that are
//! required, have a short form, or occur in the examples.

use std::cmp::Reverse;
use std::ffi::OsString;
use std::fmt::Write as _;

use clap::builder::PossibleValue;
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, Command};

use super::help::GROUPS;

const WIDTH: usize = 80;
/// The most lines, however tall the terminal is.
pub const MAX_HEIGHT: usize = 40;
/// A longer term has its description on the next line.
const MAX_TERM: usize = 28;
const MAX_EXAMPLES: usize = 3;
const COMMON_GLOBALS: [&str; 4] = ["servers", "context", "namespace", "output"];

/// The summary of the command that `line` names, or `None` if it asks for the whole help. `is_incomplete`: the line
/// lacks a subcommand, which also shows the summary.
pub fn requested(
    mut root: Command,
    line: impl IntoIterator<Item = OsString>,
    is_incomplete: bool,
    height: usize,
) -> Option<String> {
    const ID: &str = "summary";
    // clap does not report which flag or command its help is for, so parse the line again with `-h` as a plain flag.
    let flag = Arg::new(ID).short('h').global(true).action(ArgAction::Count);
    let lenient = root.clone().disable_help_flag(true).ignore_errors(true).arg(flag);
    let mut matches = &lenient.try_get_matches_from(line).ok()?;
    if !is_incomplete && matches.value_source(ID) != Some(ValueSource::CommandLine) {
        return None;
    }
    root.build();
    let mut command = &root;
    while let Some((name, inner)) = matches.subcommand() {
        command = command.find_subcommand(name)?;
        matches = inner;
    }
    Some(summary(command, height))
}

/// The longest summary of a built command with at most `height` lines, or else the shortest one.
fn summary(command: &Command, height: usize) -> String {
    let after = command.get_after_help().map_or_default(ToString::to_string);
    let examples = after.split("\n\n").find_map(|paragraph| paragraph.strip_prefix("Examples:\n"));
    let examples = examples.unwrap_or_default();
    let is_in_examples = |arg: &Arg| {
        let mut flags = examples.split_whitespace().filter_map(|word| word.strip_prefix("--"));
        flags.any(|flag| Some(flag) == arg.get_long())
    };
    let mut options: Vec<_> = visible(command)
        .filter(|arg| {
            !arg.is_positional() && arg.get_id() != "help" && (!is_global(arg) || is_in_examples(arg))
        })
        .collect();
    options.sort_by_key(|arg| {
        (is_global(arg), Reverse(arg.is_required_set() || arg.get_short().is_some() || is_in_examples(arg)))
    });
    let is_whole = |line: &&str| line.starts_with("  sandkeeper ") && !line.ends_with('\\');
    let examples: Vec<_> =
        examples.lines().filter(is_whole).filter(|line| line.len() <= WIDTH).take(MAX_EXAMPLES).collect();
    let full =
        Page { command, options: &options, shown: options.len(), examples: &examples, describes: true };
    // Options beyond the first five are dropped first, and then the examples.
    let kept = options.len().min(5);
    let fewer_options = (kept..=options.len()).rev().map(|shown| Page { shown, ..full });
    let bare = (0..=kept).rev().map(|shown| Page { shown, examples: &[], ..full });
    let shortest = Page { shown: 0, examples: &[], describes: false, ..full };
    let mut pages = fewer_options.chain(bare).map(Page::render);
    pages.find(|text| text.lines().count() <= height).unwrap_or_else(|| shortest.render())
}

/// One choice of what a summary shows.
#[derive(Clone, Copy)]
struct Page<'a> {
    command: &'a Command,
    /// The most useful come first.
    options: &'a [&'a Arg],
    shown: usize,
    examples: &'a [&'a str],
    /// Whether subcommands have descriptions, or only their names.
    describes: bool,
}

/// A term and its description.
struct Row {
    term: String,
    text: String,
}

impl Page<'_> {
    fn render(self) -> String {
        let Self { command, options, shown, examples, .. } = self;
        let about = command.get_about().map_or_default(ToString::to_string);
        let usage = command.clone().render_usage().to_string();
        let usage: Vec<_> = usage.lines().map(|line| wrap(line, "Usage: ".len())).collect();
        let mut blocks = vec![wrap(&about, 0), usage.join("\n")];
        blocks.extend(self.subcommands());
        blocks.extend(section("Arguments", visible(command).filter(|arg| arg.is_positional()).map(argument)));
        blocks.extend(section("Options", options[..shown].iter().copied().map(argument)));
        blocks.extend((!examples.is_empty()).then(|| format!("Examples:\n{}", examples.join("\n"))));
        let globals: Vec<_> =
            visible(command).filter(|arg| is_global(arg)).filter_map(Arg::get_long).collect();
        let common = COMMON_GLOBALS.into_iter().filter(|long| globals.contains(long));
        let common: Vec<_> = common.map(|long| format!("--{long}")).collect();
        let common = if common.is_empty() {
            String::new()
        } else {
            format!("Global options include {}.\n", common.join(", "))
        };
        let rest = match options.len() - shown {
            0 => "details".to_owned(),
            1 => "details and 1 more option".to_owned(),
            count => format!("details and {count} more options"),
        };
        let name = command.get_bin_name().unwrap_or(command.get_name());
        blocks.push(common + &wrap(&format!("Run `{name} --help` for {rest}."), 0));
        blocks.join("\n\n")
    }

    fn subcommands(self) -> Vec<String> {
        let described = |command: &Command| Row {
            term: command.get_name().to_owned(),
            text: first_clause(&command.get_about().map_or_default(ToString::to_string)).to_owned(),
        };
        let is_root = self.command.get_bin_name().is_none_or(|name| !name.contains(' '));
        if is_root {
            let (common, others) = GROUPS.split_at(usize::from(self.describes));
            let common = common.iter().filter_map(|(group, names)| {
                section(
                    group,
                    names.iter().filter_map(|name| self.command.find_subcommand(name)).map(described),
                )
            });
            let others =
                others.iter().map(|(group, names)| wrap(&format!("{group}: {}", names.join(", ")), 2));
            return common.chain([others.collect::<Vec<_>>().join("\n")]).collect();
        }
        let all = self.command.get_subcommands().filter(|one| !one.is_hide_set() && one.get_name() != "help");
        if self.describes {
            return Vec::from_iter(section("Commands", all.map(described)));
        }
        let names: Vec<_> = all.map(Command::get_name).collect();
        Vec::from_iter((!names.is_empty()).then(|| wrap(&format!("Commands: {}", names.join(", ")), 2)))
    }
}

fn is_global(arg: &Arg) -> bool {
    arg.get_help_heading() == Some("Global options")
}

fn visible(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set())
}

fn argument(arg: &Arg) -> Row {
    let term = match arg.get_short() {
        Some(short) if arg.get_long().is_some() => format!("-{short}, {arg}"),
        None if !arg.is_positional() => format!("    {arg}"),
        _ => arg.to_string(),
    };
    let mut text = first_clause(&arg.get_help().map_or_default(ToString::to_string)).to_owned();
    if arg.get_action().takes_values() && !arg.is_hide_possible_values_set() {
        let values = arg.get_possible_values();
        let values: Vec<_> =
            values.iter().filter(|value| !value.is_hide_set()).map(PossibleValue::get_name).collect();
        if !values.is_empty() {
            let _ = write!(text, " [{}]", values.join(", "));
        }
    }
    Row { term, text }
}

/// The text up to its first period or semicolon outside brackets.
fn first_clause(text: &str) -> &str {
    let mut depth = 0_usize;
    for (index, c) in text.char_indices() {
        match c {
            '(' | '[' => depth += 1,
            ')' | ']' => depth = depth.saturating_sub(1),
            '.' | ';' if depth == 0 && text[index + 1..].starts_with(' ') => return &text[..index],
            _ => {}
        }
    }
    text
}

/// Rows in two columns under a heading, or `None` without rows.
fn section(heading: &str, rows: impl Iterator<Item = Row>) -> Option<String> {
    let rows: Vec<_> = rows.collect();
    let width = rows.iter().map(|row| row.term.len()).filter(|width| *width <= MAX_TERM).max().unwrap_or(0);
    let indent = width + 4;
    let line = |Row { term, text }: &Row| {
        if term.len() > width {
            format!("  {term}\n{}", wrap(&format!("{:indent$}{text}", ""), indent))
        } else {
            wrap(&format!("  {term:width$}  {text}"), indent)
        }
    };
    (!rows.is_empty())
        .then(|| format!("{heading}:\n{}", rows.iter().map(line).collect::<Vec<_>>().join("\n")))
}

/// Breaks a line at spaces, and indents its continuations.
fn wrap(line: &str, indent: usize) -> String {
    let mut wrapped = String::new();
    let mut column = 0;
    for word in line.split_inclusive(' ') {
        if column > indent && column + word.trim_end().chars().count() > WIDTH {
            wrapped.truncate(wrapped.trim_end().len());
            let _ = write!(wrapped, "\n{:indent$}", "");
            column = indent;
        }
        wrapped.push_str(word);
        column += word.chars().count();
    }
    wrapped
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all(command: &Command) -> Vec<&Command> {
        let below = command.get_subcommands().filter(|one| one.get_name() != "help").flat_map(all);
        [command].into_iter().chain(below).collect()
    }

    #[test]
    fn every_summary_fits_on_a_screen() {
        let mut root = crate::cli::command();
        root.build();
        for command in all(&root) {
            // The prompt takes the last of 24 lines.
            for height in [23, MAX_HEIGHT] {
                let text = summary(command, height);
                assert!(text.lines().count() <= height, "more than {height} lines:\n{text}");
                assert!(text.lines().all(|line| line.chars().count() <= WIDTH), "too wide:\n{text}");
                let mut names =
                    command.get_subcommands().filter(|one| !one.is_hide_set()).map(Command::get_name);
                assert!(
                    names.all(|name| name == "help" || text.contains(name)),
                    "a command is missing:\n{text}"
                );
            }
        }
    }

    #[test]
    fn a_description_ends_outside_brackets() {
        assert_eq!(
            first_clause("Timeout [default: 10s; or more]; repeatable"),
            "Timeout [default: 10s; or more]"
        );
        assert_eq!(first_clause("Limit, such as 0.5. More"), "Limit, such as 0.5");
    }
}
