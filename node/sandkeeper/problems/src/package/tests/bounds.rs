//! Small archives that would expand to much.

use super::{TEST, load};

fn error(files: &[(String, String)]) -> String {
    let files: Vec<_> = files.iter().map(|(name, content)| (name.as_str(), content.as_str())).collect();
    load(&[&TEST, &files]).err().unwrap_or_default()
}

fn file(name: &str, content: String) -> Vec<(String, String)> {
    vec![(name.to_owned(), content)]
}

fn lines(count: usize, line: impl Fn(usize) -> String) -> String {
    (0..count).map(line).collect::<Vec<_>>().join("\n")
}

/// Makes this many tests, each of whose files with `extension` is a link to `shared`.
fn linked(count: usize, extension: &str, shared: String) -> Vec<(String, String)> {
    let mut files = file("shared", shared);
    for number in 0..count {
        for own in ["in", "ans", "yaml"] {
            let content = if own == extension { "->../../shared" } else { "" };
            files.extend(file(&format!("data/sample/{number}.{own}"), content.to_owned()));
        }
    }
    files
}

#[test]
fn flags_are_bounded_before_each_test_inherits_them() {
    let flags = |count| error(&file("problem.yaml", format!("validator_flags: {}", "a ".repeat(count))));
    assert_eq!(flags(255), "");
    assert!(flags(256).contains("validator_flags exceeds the limit of 255 words"));
}

#[test]
fn settings_are_bounded_after_expansion() {
    let constant = file("problem.yaml", format!("constants: {{a: {}}}", "x".repeat(256)));
    let references =
        |name| [constant.clone(), file(name, format!("hint: x{}", "{{a}}".repeat(40_000)))].concat();
    let aliases = lines(5, |level| format!("k{}: &k{0} [{}]", level + 1, format!("*k{level},").repeat(9)));
    for files in [
        references("data/testdata.yaml"),
        references("submissions/accepted/a.c"),
        linked(99, "yaml", format!("k0: &k0 x\n{aliases}")),
        linked(99, "yaml", format!("#{}", "x".repeat(100_000))),
    ] {
        let error = error(&files);
        assert!(error.contains("exceeds the limit of 8MiB for all settings"), "{error}");
    }
}

#[test]
fn patterns_are_bounded() {
    let rules = lines(2501, |number| format!("p{number}: {{}}"));
    assert!(error(&file("submissions/submissions.yaml", rules)).contains("the limit of 2500 patterns"));
}

#[test]
fn a_link_counts_as_a_copy() {
    let tests = |count| error(&linked(count, "in", "x".repeat(1 << 20)));
    assert_eq!(tests(250), "");
    assert!(tests(300).contains("exceeds the limit of 256MiB for an archive of this size"));
}

#[test]
fn links_that_multiply_directories_are_bounded() {
    let mut files = file("submissions/accepted/a", "->../../d0".to_owned());
    files.extend(file("d6/empty/.keep", String::new()));
    for (level, number) in (0..6).flat_map(|level| (0..9).map(move |number| (level, number))) {
        files.extend(file(&format!("d{level}/{number}"), format!("->../d{}", level + 1)));
    }
    assert!(error(&files).contains("exceeds the limit of 50000 uses of links"));
}

#[test]
fn the_directories_of_an_archive_are_bounded() {
    let many: Vec<_> =
        (0..1300).flat_map(|number| file(&format!("{number}/a/a/a/a/a/a/a/f"), String::new())).collect();
    assert!(error(&many).contains("exceeds the limit of 10000 directories"));
    assert!(error(&file(&("a/".repeat(32) + "f"), String::new())).contains("exceeds the limit of 32 levels"));
}
