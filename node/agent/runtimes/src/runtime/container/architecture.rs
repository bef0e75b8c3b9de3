//! Rejects an image that was built for another platform. Its program would only fail with "exec format error".
//!
//! The platform in an image's configuration is not proof. Cross builds often get it wrong, and the host may have an
//! emulator. An image is therefore rejected only if its files agree.

use std::collections::VecDeque;
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use oci_spec::image::{Arch, Os};
use sandkeeper_agent_images::Image;
use sandkeeper_async::blocking;

use crate::runtime::images::StartError;

/// The kernel's list of emulators.
const BINFMT: &str = "/proc/sys/fs/binfmt_misc";
/// The most directory entries that are examined, breadth first.
const MAX_ENTRIES: usize = 20_000;
/// The ELF machine types of x86-64 and AArch64, each with the 32-bit type that it also runs.
const COMPATIBLE: [(u16, u16); 2] = [(62, 3), (183, 40)];

/// Fails if `image`, whose files are in `layers`, cannot run on this host.
pub(in crate::runtime) async fn check(image: &Image, layers: Vec<PathBuf>) -> Result<(), StartError> {
    let os = image.config.os();
    let arch = image.config.architecture();
    let host = Arch::default();
    // A runtime class may run the image of another operating system, such as WebAssembly.
    if *os != Os::Linux || *arch == host {
        return Ok(());
    }
    // Only the overlayfs snapshotter shows the files.
    if layers.is_empty() || blocking(move || has_program(layers, &machine_types())).await {
        return Ok(());
    }
    Err(format!(
        "image {} is built for {os}/{arch}, but this host is linux/{host}; build it with `--platform linux/{host}`, \
         or select an agent of its platform",
        image.name
    ).into())
}

/// The ELF machine types that this host runs. Blocks.
fn machine_types() -> Vec<u16> {
    let own = machine_type(Path::new("/proc/self/exe"));
    let compatible = COMPATIBLE.into_iter().filter(|(wide, _)| Some(*wide) == own).map(|(_, narrow)| narrow);
    let handlers = fs::read_dir(BINFMT).into_iter().flatten().flatten();
    let emulated = handlers.filter_map(|handler| emulated_type(&fs::read_to_string(handler.path()).ok()?));
    own.into_iter().chain(compatible).chain(emulated).collect()
}

/// The machine type that an entry of [`BINFMT`] handles.
fn emulated_type(handler: &str) -> Option<u16> {
    let magic =
        handler.strip_prefix("enabled")?.lines().find_map(|line| line.strip_prefix("magic 7f454c46"))?;
    u16::from_str_radix(magic.get(28..32)?, 16).ok().map(u16::swap_bytes)
}

/// The machine type of an ELF file, read as little-endian. Blocks.
fn machine_type(file: &Path) -> Option<u16> {
    let mut header = [0; 20];
    File::open(file).ok()?.read_exact(&mut header).ok()?;
    header.starts_with(b"\x7fELF").then(|| u16::from_le_bytes([header[18], header[19]]))
}

/// Whether the directories contain an ELF file of one of `types`. Links are not followed. Blocks.
fn has_program(layers: Vec<PathBuf>, types: &[u16]) -> bool {
    let mut directories = VecDeque::from(layers);
    let mut left = MAX_ENTRIES;
    while let Some(directory) = directories.pop_front() {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten().take(left) {
            left -= 1;
            let Ok(kind) = entry.file_type() else { continue };
            if kind.is_dir() {
                directories.push_back(entry.path());
            } else if kind.is_file()
                && machine_type(&entry.path()).is_some_and(|found| types.contains(&found))
            {
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use sandkeeper_agent_images::ImageName;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn an_image_is_rejected_only_if_its_configuration_and_its_programs_are_foreign() {
        let layer = tempfile::tempdir().unwrap();
        let layers = || vec![layer.path().to_owned()];
        let image = |arch: &str| {
            Image {
            name: ImageName::parse("localhost:1/app:1").unwrap(),
            digest: String::new(),
            chain_id: String::new(),
            config: serde_json::from_value(
                json!({"os": if arch == "wasm" { "wasip1" } else { "linux" }, "architecture": arch, "rootfs": {"type": "layers", "diff_ids": []}}),
            )
            .unwrap(),
        }
        };
        let program = |machine: u16| {
            let header = [&b"\x7fELF"[..], &[0; 14], &machine.to_le_bytes()].concat();
            fs::create_dir_all(layer.path().join("usr/bin")).unwrap();
            fs::write(layer.path().join("usr/bin/app"), header).unwrap();
        };
        program(0xfeed);
        std::os::unix::fs::symlink("/proc/self/exe", layer.path().join("link")).unwrap();
        let error = check(&image("s390x"), layers()).await.unwrap_err().to_string();
        assert!(error.contains("is built for linux/s390x, but this host is linux/"), "{error}");
        assert_eq!(check(&image(&Arch::default().to_string()), layers()).await, Ok(()));
        assert_eq!(check(&image("wasm"), layers()).await, Ok(()));
        program(machine_types()[0]);
        assert_eq!(check(&image("s390x"), layers()).await, Ok(()));
    }

    #[test]
    fn an_enabled_emulator_counts() {
        let qemu = "enabled\ninterpreter /usr/bin/qemu-aarch64\nflags: F\noffset 0\n\
                    magic 7f454c460201010000000000000000000200b700\n";
        assert_eq!(emulated_type(qemu), Some(183));
        assert_eq!(emulated_type(&qemu.replace("enabled", "disabled")), None);
    }
}
