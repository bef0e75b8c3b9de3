//! Checks that references to files and headings in the repository resolve, and that the manual's index is complete.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::repository;

/// The text files under `dir` with their contents, without the directories of Git, Cargo and npm.
fn text_files(dir: &Path) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap().map(Result::unwrap) {
        let path = entry.path();
        if !entry.file_type().unwrap().is_dir() {
            files.extend(fs::read_to_string(&path).map(|text| (path, text)));
        } else if ![".git", "target", "node_modules"].iter().any(|name| path.ends_with(name))
            && !path.join("CACHEDIR.TAG").exists()
        {
            files.extend(text_files(&path));
        }
    }
    files
}

fn parse(page: &str) -> Parser<'_> {
    Parser::new_ext(page, Options::ENABLE_TABLES)
}

/// The targets of a page's links and images, except URLs.
fn relative_links(page: &str) -> Vec<String> {
    let targets = parse(page).filter_map(|event| match event {
        Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
            Some(dest_url.into_string())
        }
        _ => None,
    });
    targets.filter(|target| !target.contains(':')).collect()
}

fn is_markdown(file: &Path) -> bool {
    file.extension().is_some_and(|kind| kind == "md")
}

/// The anchors of a page's headings, as GitHub derives them.
fn anchors(page: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    let mut text = String::new();
    for event in parse(page) {
        match event {
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Text(part) | Event::Code(part) => text.push_str(&part),
            Event::End(TagEnd::Heading(_)) => {
                let mut anchor = text.to_lowercase().replace(' ', "-");
                anchor.retain(|character| character.is_alphanumeric() || "-_".contains(character));
                anchors.push(anchor);
            }
            _ => {}
        }
    }
    anchors
}

/// Whether a link in the file `from` leads to an existing file, and to a heading if it has an anchor. `pages` caches anchors.
fn resolves(from: &Path, link: &str, pages: &mut HashMap<PathBuf, Vec<String>>) -> bool {
    let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
    let target = if path.is_empty() { from.to_owned() } else { from.with_file_name(path) };
    if anchor.is_empty() {
        return target.exists();
    }
    let read = |page: &PathBuf| anchors(&fs::read_to_string(page).unwrap_or_default());
    pages.entry(target).or_insert_with_key(read).iter().any(|known| known == anchor)
}

/// Panics with all links that do not resolve. Each link comes with its file and the file that it is relative to.
fn assert_all_resolve(links: &[(&Path, &Path, String)]) {
    assert!(!links.is_empty(), "no links were found");
    let mut pages = HashMap::new();
    let broken = links.iter().filter(|(_, base, link)| !resolves(base, link, &mut pages));
    let broken: Vec<_> = broken.map(|(file, _, link)| format!("{}: {link}", file.display())).collect();
    assert!(broken.is_empty(), "broken references:\n{}", broken.join("\n"));
}

#[test]
fn relative_links_in_markdown_resolve() {
    let files = text_files(repository());
    let mut links = Vec::new();
    for (file, page) in files.iter().filter(|(file, _)| is_markdown(file)) {
        links.extend(relative_links(page).into_iter().map(|link| (file.as_path(), file.as_path(), link)));
    }
    assert_all_resolve(&links);
}

#[test]
fn pages_named_in_any_file_exist() {
    let files = text_files(repository());
    let readme = repository().join("README.md");
    let mut links = Vec::new();
    for (file, text) in &files {
        for word in text.split(|character: char| !character.is_alphanumeric() && !"/-_.#".contains(character))
        {
            let word = word.trim_end_matches('.');
            if word.starts_with("docs/") && word.contains(".md") {
                links.push((file.as_path(), readme.as_path(), word.to_owned()));
            }
        }
    }
    assert_all_resolve(&links);
}

#[test]
fn the_index_links_every_page() {
    let manual = repository().join("docs");
    // The decisions have an index of their own.
    let indexes = [manual.join("README.md"), manual.join("develop/decisions/README.md")];
    let mut linked = vec![manual.join("README.md")];
    for index in &indexes {
        let links = relative_links(&fs::read_to_string(index).unwrap());
        linked.extend(links.iter().map(|link| index.with_file_name(link)));
    }
    let files = text_files(&manual).into_iter().map(|(file, _)| file);
    let missing: Vec<_> = files.filter(|file| is_markdown(file) && !linked.contains(file)).collect();
    assert!(missing.is_empty(), "no index links these pages: {missing:#?}");
}
