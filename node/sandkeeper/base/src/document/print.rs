//! Prints YAML that readers of versions 1.1 and 1.2 understand alike.
//!
//! The layout is libyaml's, which scripts may depend on. libyaml's Rust bindings cannot be told which strings to quote.

use std::fmt::Write;
use std::sync::LazyLock;

use anyhow::anyhow;
use regex::Regex;
use sandkeeper_client::text::is_control;
use serde::Serialize;

use super::budget::Budget;
use super::json;
use super::node::{Node, Value};

/// A longer key is written after `? `.
const MAX_SIMPLE_KEY: usize = 128;

/// Matches the unquoted scalars that YAML 1.1 or 1.2 reads as something other than a string.
static NOT_A_STRING: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"(?x-u) ^(
        | ~ | null | Null | NULL | << | =
        | true | True | TRUE | false | False | FALSE
        | y | Y | yes | Yes | YES | n | N | no | No | NO | on | On | ON | off | Off | OFF
        | [-+]? ( 0b[01_]+ | 0o[0-7_]+ | 0x[0-9a-fA-F_]+ | \.(inf|Inf|INF) ) | \.(nan|NaN|NAN)
        | [-+]? ( [0-9][0-9_]* (\.[0-9_]*)? | \.[0-9][0-9_]* ) ([eE][-+]?[0-9]+)?
        | [-+]? [0-9][0-9_]* (:[0-5]?[0-9])+ (\.[0-9_]*)?
        | [0-9]{4}-[0-9]{1,2}-[0-9]{1,2} ( ([Tt]|\x20+) [0-9]{1,2}:[0-9]{2}:[0-9]{2} [-+.:0-9Z\x20]* )?
    )$";
    Regex::new(pattern).expect("the pattern is valid")
});

/// The YAML document with the same content and order as the JSON form of `value`.
pub fn to_yaml(value: &impl Serialize) -> anyhow::Result<String> {
    let documents = json::parse(&serde_json::to_string(value)?, Budget::unlimited())
        .map_err(|failure| anyhow!("cannot format the output as YAML: {}", failure.into_error().detail()))?;
    let mut out = String::new();
    for document in &documents {
        write_node(&mut out, document, 0);
    }
    // The end marker protects the empty lines at the end of a block scalar from being trimmed.
    if out.ends_with("\n\n") {
        out.push_str("...\n");
    }
    Ok(out)
}

/// Writes a node from the current position to the end of its last line. Its further lines start at column `indent`.
fn write_node(out: &mut String, node: &Node, indent: usize) {
    match &node.value {
        Value::Null => out.push_str("null\n"),
        Value::Literal(text) => write_literal(out, text),
        Value::Text(text) => write_text(out, text, indent),
        Value::List(items) if items.is_empty() => out.push_str("[]\n"),
        Value::Map(entries) if entries.is_empty() => out.push_str("{}\n"),
        Value::List(items) => {
            for item in items.iter() {
                pad(out, indent);
                out.push_str("- ");
                write_node(out, item, indent + 2);
            }
        }
        Value::Map(entries) => {
            for (key, value) in entries.iter() {
                pad(out, indent);
                write_entry(out, &key.text, value, indent);
            }
        }
    }
}

fn write_entry(out: &mut String, key: &str, value: &Node, indent: usize) {
    if key.len() > MAX_SIMPLE_KEY || key.contains('\n') {
        out.push_str("? ");
        write_text(out, key, indent + 2);
        pad(out, indent);
        out.push_str(": ");
        write_node(out, value, indent + 2);
        return;
    }
    write_inline(out, key);
    let (separator, indent) = match &value.value {
        Value::List(items) if !items.is_empty() => (":\n", indent),
        Value::Map(entries) if !entries.is_empty() => (":\n", indent + 2),
        _ => (": ", indent + 2),
    };
    out.push_str(separator);
    write_node(out, value, indent);
}

/// Indents a new line. Does nothing after `- ` or `: `.
fn pad(out: &mut String, indent: usize) {
    if out.ends_with('\n') {
        out.extend(std::iter::repeat_n(' ', indent));
    }
}

/// Writes a number or a boolean. In YAML 1.1, an exponent needs a sign and a preceding decimal point.
fn write_literal(out: &mut String, text: &str) {
    match text.split_once('e').filter(|_| text.ends_with(|c: char| c.is_ascii_digit())) {
        Some((mantissa, exponent)) => {
            let point = if mantissa.contains('.') { "" } else { ".0" };
            let sign = if exponent.starts_with(['+', '-']) { "" } else { "+" };
            out.extend([mantissa, point, "e", sign, exponent, "\n"]);
        }
        None => out.extend([text, "\n"]),
    }
}

/// Writes a string and a line break. A string of several lines becomes a block scalar if possible.
fn write_text(out: &mut String, text: &str, indent: usize) {
    let has_trailing_space = text.ends_with(' ') || text.contains(" \n");
    if !text.contains('\n') || has_trailing_space || text.contains(|c| c != '\n' && needs_escape(c)) {
        write_inline(out, text);
        out.push('\n');
        return;
    }
    let indentation = if text.starts_with([' ', '\n']) { "2" } else { "" };
    let chomping = match text.strip_suffix('\n') {
        None => "-",
        Some(rest) if rest.is_empty() || rest.ends_with('\n') => "+",
        Some(_) => "",
    };
    out.extend(["|", indentation, chomping, "\n"]);
    for line in text.split_terminator('\n') {
        pad(out, if line.is_empty() { 0 } else { indent.max(2) });
        out.extend([line, "\n"]);
    }
}

/// Writes a string on one line, with the least quoting that preserves it.
fn write_inline(out: &mut String, text: &str) {
    if text.contains(needs_escape) {
        out.push('"');
        text.chars().for_each(|c| write_escaped(out, c));
        out.push('"');
    } else if has_syntax(text) || NOT_A_STRING.is_match(text) {
        out.extend(["'", &text.replace('\'', "''"), "'"]);
    } else {
        out.push_str(text);
    }
}

/// Whether a parser would read a part of the unquoted text as YAML syntax.
fn has_syntax(text: &str) -> bool {
    text.starts_with(|c| " #,[]{}&*!|>'\"%@`".contains(c))
        || ["---", "...", "- ", "? "].iter().any(|start| text.starts_with(start))
        || matches!(text, "-" | "?")
        || text.ends_with([' ', ':'])
        || text.contains(": ")
        || text.contains(" #")
}

fn needs_escape(c: char) -> bool {
    is_control(c) || matches!(c, '\u{feff}' | '\u{fffe}' | '\u{ffff}')
}

fn write_escaped(out: &mut String, c: char) {
    let escaped = "\"\\\0\x07\x08\t\n\x0b\x0c\r\x1b\u{85}\u{2028}\u{2029}";
    match escaped.chars().zip("\"\\0abtnvfreNLP".chars()).find(|(escaped, _)| *escaped == c) {
        Some((_, name)) => out.extend(['\\', name]),
        None if !needs_escape(c) => out.push(c),
        // Writing to a string cannot fail.
        None if c <= '\u{ff}' => _ = write!(out, "\\x{:02X}", u32::from(c)),
        None => _ = write!(out, "\\u{:04X}", u32::from(c)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::document::yaml;

    #[test]
    fn strings_that_look_like_other_types_are_quoted() {
        let quoted = "yes|No|ON|off|y|~|null||=|<<|true|007|1_000|0x1F|0o7|0b1_0|1.10|1e3|.5|-.inf|12:30|1:02:03.5|\
            2024-01-01|2024-01-01T10:00:00Z|2024-01-01 10:00:00.5 +01:00|a: b|a #b|- a|*a| a|a:";
        for text in quoted.split('|') {
            assert_eq!(to_yaml(&json!({ text: text })).unwrap(), format!("'{text}': '{text}'\n"));
        }
        for text in
            ["web", "60s", "0.1.0", "10.0.0.1:80", "80:8080", "-c", "a#b", "it's", "yesterday", "\u{1f600}"]
        {
            assert_eq!(to_yaml(&[text]).unwrap(), format!("- {text}\n"));
        }
    }

    #[test]
    fn the_layout_is_that_of_libyaml() {
        let value = json!({
            "a": [{"b": [], "c": {}}, [1, -2.5, 1e-7], null],
            "d": {"e": true, "f": "one\n\ntwo\n", "g": "tab\t\x01"},
        });
        let expected = "a:\n- b: []\n  c: {}\n- - 1\n  - -2.5\n  - 1.0e-7\n- null\n\
            d:\n  e: true\n  f: |\n    one\n\n    two\n  g: \"tab\\t\\x01\"\n";
        assert_eq!(to_yaml(&value).unwrap(), expected);
    }

    #[test]
    fn every_short_string_is_read_back_as_a_key_and_as_a_value() {
        let parts =
            ["", "a", " ", "\n", "\r", ":", "#", "-", "?", "'", "\"", "\\", "~", "\u{2028}", "\u{feff}"];
        let triples =
            parts.iter().flat_map(|a| parts.iter().flat_map(move |b| parts.map(|c| [*a, *b, c].concat())));
        for text in triples.chain(["k".repeat(2000)]) {
            let printed = to_yaml(&json!([{ &text: text }])).unwrap();
            let documents = yaml::parse(&printed, Budget::limited(), &mut 0, |_| true).expect(&printed);
            let Value::List(items) = &documents[0].value else { panic!("{printed}") };
            let (key, value) = &items[0].entries().unwrap()[0];
            assert_eq!((&*key.text, value.text().unwrap()), (text.as_str(), text.as_str()), "{printed}");
        }
    }
}
