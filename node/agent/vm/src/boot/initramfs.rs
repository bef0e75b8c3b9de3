//! Assembles the initramfs: busybox, the kernel modules and a script.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::SHA256;
use cpio::NewcBuilder;
use sandkeeper_supervisor::program::{LOADER, PROGRAM};

use super::kernel::Kernel;
use super::modules::{self, Module};
use super::{cache, tools};
use crate::context::Context;
use crate::guest::{COMMAND, INITRAMFS_FILES};
use crate::protocol::PROGRAM_DISK;

const DIRECTORY: u32 = 0o040_755;
const EXECUTABLE: u32 = 0o100_755;
const CHARACTER_DEVICE: u32 = 0o020_600;

/// Returns the initramfs for `kernel` in `cache_dir`, and creates it if necessary. That removes older ones.
pub fn initramfs(kernel: &Kernel, cache_dir: &Path) -> io::Result<PathBuf> {
    let busybox = tools::busybox()?;
    let busybox = fs::read(&busybox).cannot(format_args!("read {}", busybox.display()))?;
    let archive = archive(&busybox, &modules::load(kernel)?)?;
    let mut hash = aws_lc_rs::digest::Context::new(&SHA256);
    hash.update(cache::boot_id()?.as_ref());
    hash.update(&archive);
    let key = hex::encode(&hash.finish().as_ref()[..8]);
    cache::get_or_build(cache_dir, "initramfs", &key, |path| fs::write(path, archive))
}

/// If a command fails, the kernel panics and the VM ends with the reason on its console.
fn script(modules: &[Module]) -> String {
    let names = modules.iter().map(|module| &*module.name).collect::<Vec<_>>().join(" ");
    format!(
        r#"#!{INITRAMFS_FILES}/busybox sh
set -e
cd {INITRAMFS_FILES}
./busybox mount -t devtmpfs dev /dev
./busybox mount -t sysfs sys /sys
for name in {names}; do ./busybox insmod $name.ko; done
for disk in /sys/block/vd*; do
    read -r serial < $disk/serial || true
    if [ "$serial" = {PROGRAM_DISK} ]; then ./busybox mount -t erofs -o ro /dev/${{disk##*/}} /program; break; fi
done
cd /
if [ -e /program/{LOADER} ]; then set -- /program/{LOADER} --library-path /program; else set --; fi
exec "$@" /program/{PROGRAM} {COMMAND}
"#
    )
}

/// Builds the initramfs as a cpio archive. It is not compressed, because an emulated CPU would take long to unpack it.
fn archive(busybox: &[u8], modules: &[Module]) -> io::Result<Vec<u8>> {
    let mut archive = Vec::new();
    let mut add = |entry: NewcBuilder, bytes: &[u8]| {
        let mut file = entry.write(&mut archive, bytes.len() as u32);
        file.write_all(bytes)?;
        file.finish().map(drop)
    };
    for dir in ["/dev", "/proc", "/program", "/run", "/sys", INITRAMFS_FILES] {
        add(NewcBuilder::new(dir).mode(DIRECTORY), &[])?;
    }
    add(NewcBuilder::new("/dev/console").mode(CHARACTER_DEVICE).rdev_major(5).rdev_minor(1), &[])?;
    add(NewcBuilder::new("/init").mode(EXECUTABLE), script(modules).as_bytes())?;
    add(NewcBuilder::new(&format!("{INITRAMFS_FILES}/busybox")).mode(EXECUTABLE), busybox)?;
    for Module { name, bytes } in modules {
        add(NewcBuilder::new(&format!("{INITRAMFS_FILES}/{name}.ko")).mode(EXECUTABLE), bytes)?;
    }
    cpio::newc::trailer(archive)
}
