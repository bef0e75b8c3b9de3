//! Suggestions for misspelled keys and values.

/// The lowest Jaro similarity at which a name is suggested. clap uses the same value for flags.
const SIMILAR: f64 = 0.7;

/// The valid name that is most similar to `typed`, if any is similar. Case and the choice of `-` or `_` are ignored.
pub fn nearest<'a>(typed: &str, valid: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    // No valid name is this long, and the comparison takes time in proportion to both lengths.
    let fold = |name: &str| name.chars().take(100).collect::<String>().to_lowercase().replace('-', "_");
    let typed = fold(typed);
    let scored = valid.into_iter().map(|name| (strsim::jaro(&typed, &fold(name)), name));
    scored.filter(|(score, _)| *score > SIMILAR).min_by(|a, b| b.0.total_cmp(&a.0)).map(|(_, name)| name)
}

/// The end of an error message about `typed`: a question that names the nearest valid name, or else all valid names.
pub fn did_you_mean<'a>(typed: &str, valid: impl IntoIterator<Item = &'a str>) -> String {
    let valid: Vec<&str> = valid.into_iter().collect();
    match nearest(typed, valid.iter().copied()) {
        Some(name) => format!("did you mean `{name}`?"),
        None => format!("expected one of {}", valid.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_name_is_suggested_or_all_are_listed() {
        let valid = ["name", "namespace", "command", "working_dir"];
        assert_eq!(did_you_mean("nmae", valid), "did you mean `name`?");
        assert_eq!(did_you_mean("Working-Dir", valid), "did you mean `working_dir`?");
        assert_eq!(did_you_mean("xyz", valid), "expected one of name, namespace, command, working_dir");
    }
}
