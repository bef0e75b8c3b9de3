//! Rewrites three forms that the YAML specification forbids, but that libyaml and release 0.1.0 accept.

use granit_parser::{ErrorKind, Parser, ScanError};

/// The text with the cause of `error` rewritten, if that is one of the three forms. Line numbers do not change.
pub fn rewrite(text: &str, error: &ScanError) -> Option<String> {
    let (before, after) = text.split_at_checked(error.marker().byte_offset()?)?;
    match error.kind() {
        // A lone dash in brackets, as in `[cat, -]`.
        ErrorKind::PlainScalarStartsWithDashFlowIndicator => {
            Some([before, "'-'", after.strip_prefix('-')?].concat())
        }
        // A comment without a space before it, as in `"a"# comment`.
        ErrorKind::CommentNotSeparated => Some([before, " #", after.strip_prefix('#')?].concat()),
        // Indentation with tabs inside brackets. Elsewhere, the width of a tab would decide the structure.
        ErrorKind::TabInBlockIndentation => {
            let lines = before.trim_end_matches([' ', '\t']);
            let in_brackets = Parser::new_from_str(lines).any(|event| event.is_err());
            in_brackets.then(|| [lines, " ", after].concat())
        }
        _ => None,
    }
}
