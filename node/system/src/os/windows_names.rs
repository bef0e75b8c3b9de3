//! Decides whether a path from Linux means the same on Windows. It is pure, so its tests run on every system.

use std::io::{self, ErrorKind};

/// These name a device in every directory, also with an extension.
const DEVICES: [&str; 6] = ["CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$"];
/// These do so when a digit follows.
const NUMBERED_DEVICES: [&str; 2] = ["COM", "LPT"];

/// Returns the path as text, without the second leading slash that would name another machine.
pub(super) fn check(path: &[u8]) -> io::Result<&str> {
    let refused =
        |why: &str| io::Error::new(ErrorKind::InvalidFilename, format!("Windows cannot store {why}"));
    let mut path = str::from_utf8(path).map_err(|_| refused("a name that is not UTF-8"))?;
    while path.starts_with("//") {
        path = &path[1..];
    }
    for name in path.split('/').filter(|name| ![".", ".."].contains(name)) {
        if let Some(character) = name.chars().find(|c| *c < ' ' || r#"<>:"\|?*"#.contains(*c)) {
            return Err(refused(&format!("a name with {character:?}")));
        }
        if name.ends_with(['.', ' ']) {
            return Err(refused("a name that ends with a dot or a space"));
        }
        if is_device(name) {
            return Err(refused(&format!("{name}, which is the name of a device")));
        }
    }
    Ok(path)
}

fn is_device(name: &str) -> bool {
    let stem = name.split('.').next().unwrap_or(name).trim_end_matches(' ').to_ascii_uppercase();
    let unnumbered = stem.strip_suffix(|c: char| c.is_ascii_digit() || "¹²³".contains(c));
    DEVICES.contains(&stem.as_str()) || unnumbered.is_some_and(|stem| NUMBERED_DEVICES.contains(&stem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_paths_are_unchanged() {
        for path in ["", "./a/../.b/", "/etc/a b", "ünï/日本語", "console.log", "com", "com10", "a.nul"]
        {
            assert_eq!(check(path.as_bytes()).unwrap(), path);
        }
    }

    #[test]
    fn no_path_names_a_drive_a_stream_a_device_or_another_machine() {
        for path in [
            r"..\a", "C:/a", "a:stream", "d/nul", "Aux.c", "con .txt", "COM1", "lpt²", "a./b", "a ", "...",
            "a\n", "/??/a",
        ] {
            assert!(
                check(path.as_bytes()).unwrap_err().to_string().starts_with("Windows cannot store"),
                "{path}"
            );
        }
        assert!(check(b"\xff").is_err());
        assert_eq!(check(b"///host/share").unwrap(), "/host/share");
    }
}
