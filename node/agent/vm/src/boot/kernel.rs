//! Finds a kernel and the directory of its modules.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use crate::context::Context;

const PREFIX: &str = "vmlinuz-";
/// The Debian package with a suitable kernel.
pub(super) const PACKAGE: &str = "linux-image-cloud-amd64";

/// A kernel, as a distribution installs it.
#[derive(Clone, Debug)]
pub struct Kernel {
    path: PathBuf,
    release: String,
    pub(super) modules: PathBuf,
}

impl Kernel {
    /// Uses `path`, or else the newest `/boot/vmlinuz-*`, preferring cloud kernels. The modules of
    /// `ROOT/boot/vmlinuz-RELEASE` are in `ROOT/lib/modules/RELEASE`.
    pub fn find(path: Option<&Path>) -> io::Result<Self> {
        let given = path.map_or_else(|| newest("/boot".as_ref()), |path| Ok(path.to_owned()))?;
        let path = fs::canonicalize(&given).and_then(|path| File::open(&path).map(|_| path));
        let path = path.cannot(format_args!("read the kernel {}", given.display()))?;
        let Some(release) = release(&path) else {
            let reason = format!("the kernel {} must be named {PREFIX}RELEASE", path.display());
            return Err(io::Error::new(ErrorKind::InvalidInput, reason));
        };
        let root = path.ancestors().nth(2).unwrap_or(Path::new("/"));
        let places = ["lib/modules", "usr/lib/modules"].map(|dir| root.join(dir).join(release));
        let Some(modules) = places.iter().find(|dir| dir.is_dir()) else {
            let dir = places[0].display();
            let reason = format!("the kernel's modules are not in {dir}; install the package {PACKAGE}");
            return Err(io::Error::new(ErrorKind::NotFound, reason));
        };
        Ok(Self { release: release.to_owned(), modules: modules.clone(), path })
    }

    /// The kernel's image.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// What `uname -r` prints in the guest.
    pub fn release(&self) -> &str {
        &self.release
    }
}

fn release(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.strip_prefix(PREFIX)
}

fn newest(dir: &Path) -> io::Result<PathBuf> {
    let rank = |path: &Path| {
        let release = release(path)?;
        let numbers = release.split(|c: char| !c.is_ascii_digit()).filter_map(|text| text.parse().ok());
        Some((release.contains("cloud"), numbers.collect::<Vec<u64>>()))
    };
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter_map(|path| Some((rank(&path)?, path))).max().map(|(_, path)| path).ok_or_else(|| {
        let reason = format!(
            "no kernel was found in {}; install the package {PACKAGE}, or set --vm-kernel",
            dir.display()
        );
        io::Error::new(ErrorKind::NotFound, reason)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_cloud_kernel_is_chosen_and_needs_its_modules() {
        let root = tempfile::tempdir().unwrap();
        let boot = root.path().join("boot");
        assert!(newest(&boot).unwrap_err().to_string().contains(PACKAGE));
        fs::create_dir(&boot).unwrap();
        for release in ["6.1.0-9-cloud-amd64", "6.1.0-10-cloud-amd64", "6.12.0-amd64"] {
            fs::write(boot.join(format!("{PREFIX}{release}")), "").unwrap();
        }
        let path = newest(&boot).unwrap();
        assert!(Kernel::find(Some(&path)).unwrap_err().to_string().contains("modules are not in"));
        fs::create_dir_all(root.path().join("usr/lib/modules/6.1.0-10-cloud-amd64")).unwrap();
        assert_eq!(Kernel::find(Some(&path)).unwrap().release(), "6.1.0-10-cloud-amd64");
    }
}
