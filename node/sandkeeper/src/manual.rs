//! Tests that the flags in the manual's command lines exist.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;
use regex::Regex;

fn pages(path: PathBuf) -> Vec<PathBuf> {
    match fs::read_dir(&path) {
        Ok(entries) => entries.flat_map(|entry| pages(entry.unwrap().path())).collect(),
        Err(_) => Vec::from_iter(path.extension().is_some_and(|kind| kind == "md").then_some(path)),
    }
}

/// The flags that a page uses with a subcommand that lacks them.
fn unknown_flags(root: &Command, page: &str) -> Vec<String> {
    let lines = Regex::new(r"(?m)(?:^ *|`|\$\(|\| |&& |sudo )sandkeeper ([^`|;&#$)\n]*)").unwrap();
    let mut unknown = Vec::new();
    for line in lines.captures_iter(&page.replace("\\\n", " ")) {
        let mut command = root;
        for word in line[1].split_whitespace().take_while(|word| *word != "--") {
            command = command.find_subcommand(word).unwrap_or(command);
            let flag = word.split('=').next().unwrap();
            let has_short = |short| command.get_arguments().any(|arg| arg.get_short() == Some(short));
            let exists = match (flag.strip_prefix("--"), flag.strip_prefix('-')) {
                (Some(long), _) => command.get_arguments().any(|arg| arg.get_long() == Some(long)),
                (None, Some(shorts)) => shorts.chars().take_while(char::is_ascii_alphabetic).all(has_short),
                (None, None) => true,
            };
            if !exists {
                unknown.push(format!("{} {flag}", command.get_name()));
            }
        }
    }
    unknown
}

#[test]
fn every_flag_in_the_manual_exists() {
    let mut root = crate::cli::command();
    root.build();
    assert_eq!(
        unknown_flags(&root, "Run `sandkeeper watch -A --from 1 --all`."),
        ["watch -A", "watch --all"]
    );
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    for page in ["README.md", "deploy", "docs"].into_iter().flat_map(|path| pages(repository.join(path))) {
        let unknown = unknown_flags(&root, &fs::read_to_string(&page).unwrap());
        assert!(unknown.is_empty(), "{}: {unknown:?}", page.display());
    }
}
