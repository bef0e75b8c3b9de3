//! Reads the kernel modules that a guest needs. An unpacked kernel package has no `modules.dep`, so the dependencies
//! come from the modules themselves.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::path::{Path, PathBuf};

use super::kernel::{Kernel, PACKAGE};
use crate::context::Context;

/// The checksum of ext4 and EROFS. They do not declare it as a dependency, and newer kernels do not have it.
const OPTIONAL: &str = "crc32c_generic";
const REQUIRED: [&str; 7] =
    ["virtio_mmio", "virtio_blk", "virtio_console", "virtio_net", "erofs", "ext4", "overlay"];
/// The kernel modules that container engines, their networks and FUSE use. A final `*` matches any text.
const ON_DEMAND: &str = "binfmt_misc fuse loop overlay squashfs \
    br_netfilter bridge dummy ipvlan macvlan tun veth vxlan xfrm_user tcp_diag udp_diag unix_diag \
    ip6t_* ip6table_* ip_set* ipt_* iptable_* nf_conntrack_netlink nf_log_syslog nft_* xt_*";

/// An uncompressed module.
#[derive(Debug)]
pub(super) struct Module {
    pub(super) name: String,
    pub(super) bytes: Vec<u8>,
}

/// Returns the modules that are not built in, each after its dependencies.
pub(super) fn load(kernel: &Kernel) -> io::Result<Vec<Module>> {
    let mut index = Index::read(&kernel.modules)?;
    if index.files.contains_key(OPTIONAL) {
        index.add(OPTIONAL)?;
    }
    REQUIRED.iter().try_for_each(|name| index.add(name))?;
    Ok(index.loaded)
}

/// Returns those of [`ON_DEMAND`] that the kernel has, with their dependencies.
pub(super) fn on_demand(kernel: &Kernel) -> io::Result<Vec<Module>> {
    let mut index = Index::read(&kernel.modules)?;
    let names: Vec<_> = index.files.keys().filter(|name| is_on_demand(name)).cloned().collect();
    for name in names {
        match index.add(&name) {
            // A guest boots without a module whose dependency is missing.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            added => added?,
        }
    }
    Ok(index.loaded)
}

fn is_on_demand(name: &str) -> bool {
    let matches =
        |pattern: &str| pattern.strip_suffix('*').map_or(name == pattern, |start| name.starts_with(start));
    ON_DEMAND.split_whitespace().any(matches)
}

#[derive(Default)]
struct Index {
    files: HashMap<String, PathBuf>,
    /// The modules that are built in or already added.
    present: HashSet<String>,
    loaded: Vec<Module>,
}

impl Index {
    fn read(dir: &Path) -> io::Result<Self> {
        let built_in = fs::read_to_string(dir.join("modules.builtin")).unwrap_or_default();
        let present = built_in.lines().filter_map(|line| module_name(line.as_ref())).collect();
        let mut index = Self { present, ..Self::default() };
        let mut dirs = vec![dir.to_owned()];
        while let Some(dir) = dirs.pop() {
            for entry in fs::read_dir(&dir).cannot(format_args!("read {}", dir.display()))? {
                let entry = entry?;
                if entry.file_type()?.is_dir() {
                    dirs.push(entry.path());
                } else if let Some(name) = module_name(&entry.path()) {
                    index.files.insert(name, entry.path());
                }
            }
        }
        Ok(index)
    }

    fn add(&mut self, name: &str) -> io::Result<()> {
        let name = name.replace('-', "_");
        if !self.present.insert(name.clone()) {
            return Ok(());
        }
        let Some(path) = self.files.get(&name) else {
            let reason =
                format!("the kernel lacks the module {name}; use the kernel of the package {PACKAGE}");
            return Err(io::Error::new(ErrorKind::NotFound, reason));
        };
        let bytes = decompress(path).cannot(format_args!("read {}", path.display()))?;
        let dependencies = bytes.split(|byte| *byte == 0).find_map(|entry| entry.strip_prefix(b"depends="));
        for dependency in String::from_utf8_lossy(dependencies.unwrap_or_default()).split_terminator(',') {
            self.add(dependency)?;
        }
        self.loaded.push(Module { name, bytes });
        Ok(())
    }
}

fn module_name(path: &Path) -> Option<String> {
    let (name, compression) = path.file_name()?.to_str()?.split_once(".ko")?;
    ["", ".xz", ".zst", ".gz"].contains(&compression).then(|| name.replace('-', "_"))
}

fn decompress(path: &Path) -> io::Result<Vec<u8>> {
    let mut file = BufReader::new(File::open(path)?);
    let mut bytes = Vec::new();
    match path.extension().and_then(|extension| extension.to_str()) {
        Some("xz") => lzma_rust2::XzReader::new(file, true).read_to_end(&mut bytes).map(drop)?,
        Some("zst") => zstd::stream::copy_decode(file, &mut bytes)?,
        Some("gz") => flate2::bufread::GzDecoder::new(file).read_to_end(&mut bytes).map(drop)?,
        _ => file.read_to_end(&mut bytes).map(drop)?,
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modules_are_decompressed_and_follow_their_dependencies() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: &[u8]| fs::write(dir.path().join(name), bytes).unwrap();
        // The output of `xz --check=crc32 --lzma2=dict=1MiB`, as the kernel's build runs it.
        let xz = b"\xfd\x37\x7a\x58\x5a\x00\x00\x01\x69\x22\xde\x36\x02\x00\
            \x21\x01\x10\x00\x00\x00\xa8\x70\x8e\x86\x01\x00\x17\
            \0depends=b-c,built_in,d\0\
            \x00\xae\x96\xdd\x96\x00\x01\x2c\x18\xd3\x46\xdb\x0a\x90\
            \x42\x99\x0d\x01\x00\x00\x00\x00\x01\x59\x5a";
        let mut gzip = Vec::new();
        let level = flate2::Compression::fast();
        flate2::read::GzEncoder::new(&b"\0depends=\0"[..], level).read_to_end(&mut gzip).unwrap();
        fs::create_dir(dir.path().join("kernel")).unwrap();
        write("modules.builtin", b"kernel/built-in.ko\n");
        write("kernel/a.ko.xz", xz);
        write("kernel/b-c.ko.zst", &zstd::encode_all(&b"\0depends=d\0"[..], 1).unwrap());
        write("kernel/d.ko.gz", &gzip);
        write("kernel/e.ko", b"\0depends=gone\0");

        let mut index = Index::read(dir.path()).unwrap();
        index.add("a").unwrap();
        assert_eq!(index.loaded.iter().map(|module| &module.name).collect::<Vec<_>>(), ["d", "b_c", "a"]);
        assert_eq!(index.loaded[0].bytes, b"\0depends=\0");
        assert!(index.add("e").unwrap_err().to_string().contains("lacks the module gone"));
    }
}
