//! Replaces one section of a Markdown page and keeps the rest.

use std::path::Path;
use std::{fs, io};

/// Sets the body of the section `## {title}`. A missing section is appended, and a missing file is created.
pub fn update(path: &Path, title: &str, body: &str) -> io::Result<()> {
    let page = match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => "# Benchmarks\n".to_owned(),
        read => read?,
    };
    fs::write(path, replace_section(&page, title, body))
}

fn replace_section(page: &str, title: &str, body: &str) -> String {
    let heading = format!("\n## {title}\n");
    let (before, rest) = page.split_once(&heading).unwrap_or((page, ""));
    let after = rest.find("\n## ").map_or("", |next| &rest[next..]);
    format!("{before}{heading}\n{body}{after}")
}

#[cfg(test)]
mod tests {
    use super::replace_section;

    const PAGE: &str = "# Page\n\n## A\n\na\n\n### Detail\n\nd\n\n## B\n\nb\n";

    #[test]
    fn only_the_named_section_is_replaced() {
        assert_eq!(replace_section(PAGE, "A", "new\n"), "# Page\n\n## A\n\nnew\n\n## B\n\nb\n");
        assert_eq!(replace_section(PAGE, "B", "b\n"), PAGE);
    }

    #[test]
    fn a_missing_section_is_appended() {
        assert_eq!(replace_section(PAGE, "C", "c\n"), format!("{PAGE}\n## C\n\nc\n"));
    }
}
