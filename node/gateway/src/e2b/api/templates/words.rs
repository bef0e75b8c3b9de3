//! Quotes users' text for a Dockerfile, so that it stays one word of one instruction.

use std::collections::BTreeMap;

use crate::e2b::api::template_name::is_word;

/// A Dockerfile cannot have a line break in a value, so these build arguments supply them.
pub(super) const LINE_BREAKS: [(&str, char); 2] = [("SANDKEEPER_LF", '\n'), ("SANDKEEPER_CR", '\r')];

/// Text that expands to exactly `text`.
pub(super) fn literal(text: &str) -> String {
    format!("\"{}\"", escape(text))
}

fn escape(text: &str) -> String {
    let escaped = text.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$");
    LINE_BREAKS
        .iter()
        .fold(escaped, |text, (name, character)| text.replace(*character, &format!("${{{name}}}")))
}

/// The value of an ENV instruction, in which only variables expand. Images rarely set `HOME`, so it has a default.
pub(super) fn value(text: &str, home: &str) -> String {
    let variable = |name: &str, _: &str| match name {
        "HOME" => format!("${{HOME:-{home}}}"),
        _ => format!("${{{name}}}"),
    };
    format!("\"{}\"", rewrite(text, escape, variable))
}

/// Replaces the variables that are known. Others stay, because `$` is valid in a file name.
pub(super) fn substitute(text: &str, known: &BTreeMap<String, String>, max_bytes: usize) -> Option<String> {
    let mut total = text.len();
    let result = rewrite(text, str::to_owned, |name, written| {
        let value = known.get(name).map_or(written, String::as_str);
        total += value.len();
        if total > max_bytes { String::new() } else { value.to_owned() }
    });
    (total <= max_bytes).then_some(result)
}

/// Maps the plain parts and the variables of a text. A variable is given without `${}`, and as it was written.
fn rewrite(
    mut text: &str,
    plain: impl Fn(&str) -> String,
    mut variable: impl FnMut(&str, &str) -> String,
) -> String {
    let mut result = String::new();
    while let Some(dollar) = text.find('$') {
        let (before, rest) = text.split_at(dollar);
        let found = leading_variable(&rest[1..]);
        let (written, after) = rest.split_at(1 + found.map_or(0, |(_, length)| length));
        result.push_str(&plain(before));
        result.push_str(&found.map_or_else(|| plain(written), |(name, _)| variable(name, written)));
        text = after;
    }
    result + &plain(text)
}

/// Recognizes `NAME`, `{NAME}`, `{NAME:-WORD}` and `{NAME:+WORD}`. Returns it without braces, and its whole length.
fn leading_variable(text: &str) -> Option<(&str, usize)> {
    let is_name = |name: &str| is_word(name, "_") && !name.starts_with(|c: char| c.is_ascii_digit());
    let Some(braced) = text.strip_prefix('{') else {
        let name = leading_word(text, "_");
        return is_name(name).then_some((name, name.len()));
    };
    let inner = leading_word(braced, "_:+-./,=$");
    let (name, modifier) = inner.split_once(':').unwrap_or((inner, "-"));
    let is_valid =
        is_name(name) && modifier.starts_with(['-', '+']) && braced[inner.len()..].starts_with('}');
    is_valid.then_some((inner, inner.len() + 2))
}

fn leading_word<'a>(text: &'a str, punctuation: &str) -> &'a str {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !punctuation.contains(c)).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_variables_expand_in_a_value() {
        assert_eq!(value("$HOME/bin:$PATH${A:+:$A}", "/root"), r#""${HOME:-/root}/bin:${PATH}${A:+:$A}""#);
        assert_eq!(
            value("$(id) \"é\" ${ $1 \\\nRUN $", ""),
            r#""\$(id) \"é\" \${ \$1 \\${SANDKEEPER_LF}RUN \$""#
        );
    }

    #[test]
    fn substitution_keeps_unknown_variables_and_is_bounded() {
        let known = BTreeMap::from([("APP".to_owned(), "/srv".to_owned())]);
        assert_eq!(substitute("${APP}/$id.tsx", &known, 100).unwrap(), "/srv/$id.tsx");
        assert_eq!(substitute(&"$APP".repeat(20), &known, 100), None);
    }
}
