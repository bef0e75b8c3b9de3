//! Ties the root's disk to the image of its first start. The host never reads a guest's file system, so the guest does this.
//!
//! The record is that of a container's disk.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::path::Path;

use serde::{Deserialize, Serialize};

/// The most bytes of the record that are read.
const MAX_RECORD: u64 = 4_096;

#[derive(Serialize, Deserialize)]
struct Record {
    version: u32,
    image: String,
}

/// Records `image` on the disk at `dir`, unless it has a record. Returns the recorded image if its digest differs.
pub(super) fn pin(dir: &Path, image: &str) -> io::Result<Option<String>> {
    let path = dir.join("image.json");
    let recorded = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return write(&path, image).map(|()| None),
        opened => serde_json::from_reader::<_, Record>(opened?.take(MAX_RECORD))?.image,
    };
    let is_same = recorded.rsplit('@').next() == image.rsplit('@').next();
    Ok((!is_same).then_some(recorded))
}

fn write(path: &Path, image: &str) -> io::Result<()> {
    let partial = path.with_extension("partial");
    let mut file = File::create(&partial)?;
    file.write_all(&serde_json::to_vec(&Record { version: 1, image: image.to_owned() })?)?;
    file.sync_all()?;
    fs::rename(partial, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_names_the_image_of_its_first_start() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(pin(dir.path(), "app@sha256:1").unwrap(), None);
        assert_eq!(pin(dir.path(), "mirror/app@sha256:1").unwrap(), None);
        assert_eq!(pin(dir.path(), "app@sha256:2").unwrap().as_deref(), Some("app@sha256:1"));
    }
}
