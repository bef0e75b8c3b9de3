//! Files and file events as text.

use sandkeeper_cli_base::{human, output};
use sandkeeper_client::v1::{self, FileEventType, FileType};

/// A table like that of `ls -l`.
pub(super) fn rows(files: &[v1::FileInfo], with_paths: bool) -> String {
    let rows = files.iter().map(|file| {
        let name = escaped(if with_paths { &file.path } else { &file.name });
        vec![
            permissions(file),
            name_or_id(&file.owner, file.uid),
            name_or_id(&file.group, file.gid),
            human::bytes(file.size_bytes),
            human::moment(file.modify_time),
            if file.link_target.is_empty() {
                name
            } else {
                format!("{name} -> {}", escaped(&file.link_target))
            },
        ]
    });
    output::table(&["MODE", "OWNER", "GROUP", "SIZE", "MODIFIED", "NAME"], rows)
}

pub(super) fn details(file: &v1::FileInfo) -> String {
    let account = |name: &str, id: u32| {
        if name.is_empty() { id.to_string() } else { format!("{} ({id})", escaped(name)) }
    };
    let kind = match file.r#type() {
        FileType::File => "file".to_owned(),
        FileType::Directory => "directory".to_owned(),
        FileType::Symlink => format!("symbolic link to {}", escaped(&file.link_target)),
        FileType::Other | FileType::Unspecified => "socket, pipe or device".to_owned(),
    };
    output::fields([
        ("path", escaped(&file.path)),
        ("type", kind),
        ("size", format!("{} ({} bytes)", human::bytes(file.size_bytes), file.size_bytes)),
        ("mode", format!("{:04o} ({})", file.mode, permissions(file))),
        ("owner", account(&file.owner, file.uid)),
        ("group", account(&file.group, file.gid)),
        ("modified", human::moment(file.modify_time)),
    ])
}

pub(super) fn event(event: &v1::FileEvent) -> String {
    let kind = match event.r#type() {
        FileEventType::Created => "CREATED",
        FileEventType::Modified => "MODIFIED",
        FileEventType::Removed => "REMOVED",
        FileEventType::Moved => "MOVED",
        FileEventType::AttributesChanged => "ATTRIBUTES",
        FileEventType::Overflow => "OVERFLOW",
        FileEventType::Unspecified => "UNKNOWN",
    };
    let slash = if event.is_directory && !event.path.ends_with('/') { "/" } else { "" };
    format!("{kind:<12}{}{slash}", escaped(&event.path))
}

fn permissions(file: &v1::FileInfo) -> String {
    let mut text = String::from(match file.r#type() {
        FileType::File => '-',
        FileType::Directory => 'd',
        FileType::Symlink => 'l',
        FileType::Other | FileType::Unspecified => '?',
    });
    for (shift, special_bit, special) in [(6, 0o4000, 's'), (3, 0o2000, 's'), (0, 0o1000, 't')] {
        let bits = file.mode >> shift;
        text.push(if bits & 4 == 0 { '-' } else { 'r' });
        text.push(if bits & 2 == 0 { '-' } else { 'w' });
        text.push(match (file.mode & special_bit != 0, bits & 1 != 0) {
            (false, false) => '-',
            (false, true) => 'x',
            (true, false) => special.to_ascii_uppercase(),
            (true, true) => special,
        });
    }
    text
}

fn name_or_id(name: &str, id: u32) -> String {
    if name.is_empty() { id.to_string() } else { escaped(name) }
}

/// The sandbox chooses names, so a line break in one must not start a new row.
fn escaped(text: &str) -> String {
    sandkeeper_client::text::escape_line(text).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_shows_special_bits_and_escapes_the_name() {
        let file = v1::FileInfo {
            name: "a\n\x1b[2J".into(),
            r#type: FileType::Directory.into(),
            mode: 0o3754,
            owner: "app".into(),
            gid: 7,
            ..Default::default()
        };
        let table = rows(&[file], false);
        let cells: Vec<_> = table.lines().last().unwrap().split_whitespace().collect();
        assert_eq!(cells, ["drwxr-sr-T", "app", "7", "0B", "1970-01-01", "00:00:00.000Z", "a\\n\\u{1b}[2J"]);
    }
}
