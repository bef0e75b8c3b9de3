//! Installs the template `judge` from a mirror in the test's own network.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::Cluster;

use crate::builds::harness::{debian_root, pack, run, start};
use crate::builds::mirror::Mirror;

/// Copies the Debian root `$0` to `base`, and adds the template's packages. Large files that no test needs are removed.
const DOWNLOAD: &str = r#"
    umask 022
    cp -a "$0" base
    cp --remove-destination /etc/resolv.conf base/etc/
    chroot base apt-get -qq update
    DEBIAN_FRONTEND=noninteractive unshare --mount-proc=base/proc chroot base apt-get -qq install \
        --no-install-recommends default-jdk-headless g++ golang-go nodejs python3 rustc >/dev/null
    rm -rf base/usr/lib/jvm/*/jmods base/usr/share/go-*/test base/usr/bin/*lto-dump* base/var/cache/apt/*.bin"#;
/// Compresses the archive's layer. It is hashed at each step of its way, which is slow in a debug build.
const COMPRESS: &str =
    "tar -xf debian.tar --exclude layer.tar; tar -xOf debian.tar layer.tar | zstd -q >layer.tar
    tar -cf debian.tar manifest.json config.json layer.tar";

/// A base image with the compilers. It is kept in the target directory for later runs.
pub struct Compilers(PathBuf);

impl Compilers {
    /// The first call needs the host's network, so call this before `alone`.
    pub fn download() -> Self {
        let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let version = BuildHasherDefault::<DefaultHasher>::default().hash_one(DOWNLOAD);
        let archive = cache.join(format!("judge-{version:x}.tar"));
        let lock = File::create(archive.with_extension("lock")).unwrap();
        lock.lock().unwrap();
        if !archive.exists() {
            let work = tempfile::tempdir_in(cache).unwrap();
            let work = work.path();
            run(Command::new("sh").args(["-ec", DOWNLOAD]).arg(debian_root(work, "bash")).current_dir(work));
            let packed = pack(&work.join("base"), work);
            run(Command::new("sh").args(["-ec", COMPRESS]).current_dir(work));
            fs::rename(packed, &archive).unwrap();
        }
        Self(archive)
    }

    /// Starts a secured cluster with one `oci` agent and the template, which also has the mirror's package `hello`.
    /// Call this inside `alone`.
    pub async fn start(&self) -> Cluster {
        let mirror = Mirror::start(&["hello"]).await;
        let cluster = start(Mirror::options(1, 1)).await;
        let mut install =
            cluster.admin_command("template install judge --build-arg EXTRA_PACKAGES=hello --base-image");
        run(install.arg(&self.0).arg(format!("--build-arg=APT_MIRROR={}", mirror.apt_source)));
        // A debug build may take minutes to unpack the image.
        run(&mut cluster.admin_command("run --deadline 5m --template judge -- true"));
        cluster
    }
}
