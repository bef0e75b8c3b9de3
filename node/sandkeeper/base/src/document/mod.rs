//! Parses JSON and YAML into a tree that keeps line numbers and the text of every scalar, and prints YAML.

mod budget;
mod json;
mod lenient;
mod node;
mod print;
mod yaml;

use budget::Budget;
pub use node::{Error, Key, Node, Value};
pub use print::to_yaml;

/// Each rewrite of lenient YAML copies the text and restarts the parser. After this many bytes, the syntax error is
/// reported instead.
const MAX_REWRITTEN_BYTES: usize = 128 << 20;

/// Parses consecutive JSON values or YAML documents.
pub fn parse(text: &str) -> Result<Vec<Node>, Error> {
    parse_within(text, &mut { MAX_REWRITTEN_BYTES })
}

/// Like [`parse`], for one of many files. The bytes that are parsed again after a rewrite are taken from `allowance`.
pub fn parse_within(text: &str, allowance: &mut usize) -> Result<Vec<Node>, Error> {
    let start = text.trim_start();
    if !start.starts_with(['{', '[']) {
        return yaml::parse(text, Budget::limited(), allowance, |_| true);
    }
    let json_error = match json::parse(text, Budget::limited()) {
        Ok(documents) => return Ok(documents),
        Err(json::JsonError::Rejected(error)) => return Err(error),
        Err(json::JsonError::Syntax(error)) => error,
    };
    // YAML's flow style starts like JSON, but its keys rarely have double quotes.
    let first_key = start.trim_start_matches(|c: char| matches!(c, '{' | '[') || c.is_whitespace());
    if !first_key.starts_with(['"', '/']) {
        yaml::parse(text, Budget::limited(), allowance, |_| true)
    } else if start.starts_with('[') {
        // Release 0.1.0 read every list as YAML, so a list may have trailing commas and `#` comments.
        yaml::parse(text, Budget::limited(), allowance, |plain| !is_broken_json(plain))
            .map_err(|_| json_error)
    } else {
        Err(json_error)
    }
}

/// Parses consecutive JSON values.
pub fn parse_json(text: &str) -> Result<Vec<Node>, Error> {
    json::parse(text, Budget::limited()).map_err(json::JsonError::into_error)
}

/// YAML reads a `//` comment, or two values without a comma between them, as one unquoted string.
fn is_broken_json(plain: &str) -> bool {
    plain.contains('"')
        || plain.split_whitespace().any(|word| word.starts_with("//") || word.starts_with("/*"))
}
