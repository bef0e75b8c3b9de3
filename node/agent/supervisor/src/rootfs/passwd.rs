//! Updates a user's entry in `/etc/passwd`. The runtime does this before a sandbox with a home starts, and an SSH
//! session does it for a user who has no entry.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use crate::user::{MAX_FILE_BYTES, read_regular};

const UID_FIELD: usize = 2;
const HOME_FIELD: usize = 5;

/// Replaces the file with its [`updated`] content. Blocks.
pub fn update(path: &Path, ids: (u32, u32), home: &str, replace_home: bool) -> io::Result<()> {
    let old = read_regular(path);
    let metadata = fs::metadata(path)?;
    let is_whole = metadata.is_file() && old.len() as u64 == metadata.len();
    let Some(new) = updated(&old, ids, home, replace_home).filter(|_| is_whole) else { return Ok(()) };
    let temporary = path.with_extension(format!("sandkeeper-{}", std::process::id()));
    let mut file = File::create_new(&temporary)?;
    file.write_all(new.as_bytes())
        .and_then(|()| file.set_permissions(metadata.permissions()))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::rename(&temporary, path))
        .inspect_err(|_| _ = fs::remove_file(&temporary))
}

/// Adds an entry if the user has none. With `replace_home`, also sets the home of an existing one. Returns `None` if
/// nothing changes.
pub fn updated(passwd: &str, (uid, gid): (u32, u32), home: &str, replace_home: bool) -> Option<String> {
    // A file that is too large or not UTF-8 was not read faithfully.
    let is_faithful = (passwd.len() as u64) < MAX_FILE_BYTES && !passwd.contains(char::REPLACEMENT_CHARACTER);
    if !is_faithful || home.contains([':', '\n']) {
        return None;
    }
    let uid = uid.to_string();
    let gid = gid.to_string();
    let mut lines: Vec<Vec<&str>> = passwd.lines().map(|line| line.split(':').collect()).collect();
    let is_user =
        |fields: &&mut Vec<&str>| !fields[0].starts_with('#') && fields.get(UID_FIELD) == Some(&&*uid);
    match lines.iter_mut().find(is_user) {
        Some(fields) => {
            let old_home = fields.get_mut(HOME_FIELD)?;
            if !replace_home || *old_home == home {
                return None;
            }
            *old_home = home;
        }
        None => lines.push(vec![&uid, "x", &uid, &gid, "", home, "/bin/sh"]),
    }
    Some(lines.iter().map(|fields| fields.join(":") + "\n").collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_home_of_the_user_changes_and_a_missing_user_is_added() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("passwd");
        let after = |content: &[u8], uid, home, replace_home| {
            fs::write(&path, content).unwrap();
            update(&path, (uid, 8), home, replace_home).unwrap();
            String::from_utf8_lossy(&fs::read(&path).unwrap()).into_owned()
        };
        let old = "#old:x:5:5::/old:\nroot:x:0:5::/root:/bin/sh\napp:x:5:0:App:/srv:/bin/bash\n";
        assert_eq!(after(old.as_bytes(), 5, "/new", true), old.replace("/srv", "/new"));
        assert_eq!(after(old.as_bytes(), 5, "/new", false), old);
        assert_eq!(after(old.as_bytes(), 7, "/", false), format!("{old}7:x:7:8::/:/bin/sh\n"));
        assert_eq!(after(old.as_bytes(), 7, "/\nother:x:0:0", true), old);
        assert!(after(b"app:x:5:0:\xe9:/srv:\n", 5, "/new", true).contains("/srv"));
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }
}
