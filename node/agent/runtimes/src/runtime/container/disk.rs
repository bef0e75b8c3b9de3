//! A disk: the volume that holds a container's writable layer.
//!
//! ```text
//! image.json   the image that the layer belongs to, by digest
//! upper/       the overlay's upper directory
//! work/        the overlay's work directory
//! nested-*/    the layers of a nesting container's own containers
//! .reserve-N   see [`DiskReserve`]
//! ```
//! A disk can be made from a snapshot of any volume, so its contents are untrusted, and no symbolic link is followed.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use containerd_api::types::Mount;
use sandkeeper_agent_base::causes::with_causes;
use sandkeeper_agent_base::files::{self, Durability};
use sandkeeper_agent_images::ImageName;
use sandkeeper_agent_shim::{read_record, write_record};
use sandkeeper_async::blocking;
use sandkeeper_supervisor::disk_reserve::DiskReserve;
use serde::{Deserialize, Serialize};

use crate::runtime::images::StartError;

const IMAGE: &str = "image.json";
const UPPER: &str = "upper";
const WORK: &str = "work";
/// The largest `image.json` that is read, in bytes.
const MAX_RECORD: u64 = 4_096;
/// Overlay options that would tie the layer to one host's copy of the image, or skip its syncs.
const REPLACED_OPTIONS: [&str; 5] = ["upperdir=", "workdir=", "index=", "metacopy=", "volatile"];

/// `image.json`.
#[derive(Debug, Serialize, Deserialize)]
struct ImageRecord {
    version: u32,
    image: String,
}

/// A mounted disk.
#[derive(Debug)]
pub(in crate::runtime) struct Disk {
    dir: PathBuf,
    image: Option<String>,
}

impl Disk {
    /// Opens the disk that is mounted at `dir`, and creates its directories if it is new. Blocks.
    pub(in crate::runtime) fn open(dir: PathBuf) -> Result<Self, StartError> {
        let opened = [UPPER, WORK].iter().try_for_each(|name| create_dir(&dir, name));
        match opened.and_then(|()| read_image(&dir.join(IMAGE))) {
            Ok(image) => Ok(Self { dir, image }),
            Err(error) => Err(format!("cannot use the disk: {error}").into()),
        }
    }

    /// The image of the first start, by digest. `None`: this is the first start.
    pub(in crate::runtime) fn image(&self) -> Option<&str> {
        self.image.as_deref()
    }

    /// The directory with the container's changes.
    pub(in crate::runtime) fn upper(&self) -> PathBuf {
        self.dir.join(UPPER)
    }

    /// The overlay's work directory.
    pub(in crate::runtime) fn work(&self) -> PathBuf {
        self.dir.join(WORK)
    }

    /// Where the disk is mounted.
    pub(in crate::runtime) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Records the image durably, unless one is recorded. Blocks.
    pub(in crate::runtime) fn record_image(self, image: String) -> Result<Self, StartError> {
        if self.image.is_some() {
            return Ok(self);
        }
        let path = self.dir.join(IMAGE);
        let record = ImageRecord { version: 1, image };
        files::discard_replacement(&path)
            .and_then(|()| write_record(&path, &record, Durability::Durable))
            .map_err(|fault| format!("cannot record the image on the disk: {}", with_causes(&fault)))?;
        Ok(Self { image: Some(record.image), ..self })
    }

    /// Frees disk space for the mount of the overlay.
    pub(in crate::runtime) async fn release_reserve(&self) -> Result<DiskReserve, StartError> {
        let dir = self.dir.clone();
        let released = blocking(move || DiskReserve::release(&dir)).await;
        released.map_err(|error| format!("cannot use the disk: {error}").into())
    }

    /// Replaces the writable layer of a snapshot's mounts with this disk.
    pub(in crate::runtime) fn overlay(&self, mut rootfs: Vec<Mount>) -> Result<Vec<Mount>, StartError> {
        let mount = match &mut rootfs[..] {
            [mount] if mount.r#type == "overlay" => mount,
            _ => {
                return Err(StartError::here(
                    "a disk needs the overlayfs snapshotter and an image with layers",
                ));
            }
        };
        let Some(dir) = self.dir.to_str().filter(|dir| !dir.contains([',', '\\'])) else {
            return Err(StartError::here(
                "a disk needs an agent whose --data-dir contains no comma or backslash",
            ));
        };
        mount.options.retain(|option| !REPLACED_OPTIONS.iter().any(|name| option.starts_with(name)));
        mount.options.extend(["index=off", "metacopy=off"].map(str::to_owned));
        mount.options.extend([format!("upperdir={dir}/{UPPER}"), format!("workdir={dir}/{WORK}")]);
        Ok(rootfs)
    }
}

fn invalid(reason: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

/// Creates a directory unless it exists. Anything else of that name is an error. Blocks.
pub(in crate::runtime) fn create_dir(parent: &Path, name: &str) -> io::Result<()> {
    let path = parent.join(name);
    match fs::symlink_metadata(&path) {
        Ok(found) if found.is_dir() => Ok(()),
        Ok(_) => Err(invalid(format!("its entry {name} is not a directory"))),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            fs::create_dir(&path)?;
            // The container's root directory gets the mode of the upper directory.
            fs::set_permissions(&path, Permissions::from_mode(0o755))
        }
        Err(error) => Err(error),
    }
}

fn read_image(path: &Path) -> io::Result<Option<String>> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.is_file() && found.len() <= MAX_RECORD => {}
        Ok(_) => return Err(invalid(format!("its entry {IMAGE} is not a small regular file"))),
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    }
    let image = read_record::<ImageRecord>(path)?.map_or_default(|record| record.image);
    if ImageName::parse(&image).is_ok_and(|name| name.digest().is_some()) {
        return Ok(Some(image));
    }
    Err(invalid(format!("its entry {IMAGE} does not name an image by digest")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    const GOLDEN: &str = include_str!("golden-disk-1.json");

    fn image() -> String {
        format!("example.test/app@sha256:{}", "ab".repeat(32))
    }

    #[test]
    fn the_first_image_is_recorded_in_format_1_and_kept() {
        let dir = tempfile::tempdir().unwrap();
        let open = || Disk::open(dir.path().to_owned()).unwrap();
        assert_eq!(open().image(), None);
        open().record_image(image()).unwrap();
        open().record_image("another".to_owned()).unwrap();
        assert_eq!(fs::read_to_string(dir.path().join(IMAGE)).unwrap(), GOLDEN.trim_end());
        assert_eq!(open().image(), Some(image().as_str()));
    }

    #[test]
    fn symbolic_links_on_a_disk_are_not_followed() {
        let outside = tempfile::tempdir().unwrap();
        let file = outside.path().join("file");
        fs::write(&file, GOLDEN).unwrap();
        for (name, target) in [(UPPER, outside.path()), (WORK, outside.path()), (IMAGE, &file)] {
            let dir = tempfile::tempdir().unwrap();
            symlink(target, dir.path().join(name)).unwrap();
            let error = Disk::open(dir.path().to_owned()).unwrap_err().to_string();
            assert!(error.contains(&format!("its entry {name} is not")), "{error}");
        }
        let dir = tempfile::tempdir().unwrap();
        symlink(&file, dir.path().join("image.json.new")).unwrap();
        Disk::open(dir.path().to_owned()).unwrap().record_image("another".to_owned()).unwrap();
        assert_eq!(fs::read_to_string(file).unwrap(), GOLDEN);
    }

    #[test]
    fn only_the_writable_layer_is_replaced() {
        let disk = Disk { dir: "/disk".into(), image: None };
        let options = ["index=on", "workdir=/w", "upperdir=/u", "lowerdir=/a:/b"].map(str::to_owned).to_vec();
        let mount = Mount { r#type: "overlay".to_owned(), options, ..Mount::default() };
        assert_eq!(
            disk.overlay(vec![mount.clone()]).unwrap()[0].options.join(","),
            "lowerdir=/a:/b,index=off,metacopy=off,upperdir=/disk/upper,workdir=/disk/work"
        );
        let error = disk.overlay(vec![Mount { r#type: "bind".to_owned(), ..mount }]).unwrap_err().to_string();
        assert!(error.contains("overlayfs snapshotter"), "{error}");
    }
}
