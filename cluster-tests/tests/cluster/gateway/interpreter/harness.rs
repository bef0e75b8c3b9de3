//! Installs `code-interpreter-v1` on Debian 12, with pandas as its only optional library, from a mirror in the test's
//! own network. `builds::upstream` installs it with its defaults.

use std::fs::{self, File};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::scripts::run;
use cluster_tests::{Cluster, eventually};

use crate::builds::harness::{debian_root, pack};
use crate::conformance::network::{ALLOWED, World, page};

pub const TEMPLATE: &str = "code-interpreter-v1";
const REQUIREMENTS: &str =
    include_str!("../../../../../node/templates/src/builtin/interpreter/libraries.lock");

/// Copies the Debian root `$0` to `base`, adds the template's Debian packages, and downloads its wheels into an index.
const DOWNLOAD: &str = r#"
    umask 022
    cp -a "$0" base
    cp --remove-destination /etc/resolv.conf base/etc/
    chroot base apt-get -qq update
    DEBIAN_FRONTEND=noninteractive chroot base apt-get -qq install --no-install-recommends \
        curl esbuild fonts-noto-cjk git iproute2 jq node-acorn nodejs procps python-is-python3 python3-pip sudo >/dev/null
    # The pins depend on the version of Python, so the image's own pip chooses them.
    base/usr/bin/python3 -m pip download --quiet --only-binary :all: --dest wheels -r requirements.txt
    for wheel in $(ls wheels); do
        project=simple/$(echo "${wheel%%-*}" | tr A-Z_. a-z--)
        mkdir -p "$project"
        mv "wheels/$wheel" "$project"
        echo "<!DOCTYPE html><a href=\"$wheel\">$wheel</a>" >"$project/index.html"
    done"#;

/// A base image and wheels. They are kept in the target directory for later runs.
pub struct Packages {
    directory: PathBuf,
}

impl Packages {
    /// The first call needs the host's network, so call this before `alone`.
    pub fn download() -> Self {
        let cache = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let version = BuildHasherDefault::<DefaultHasher>::default().hash_one((REQUIREMENTS, DOWNLOAD));
        let directory = cache.join(format!("interpreter-{version:x}"));
        fs::create_dir_all(&directory).unwrap();
        let lock = File::create(directory.join("lock")).unwrap();
        lock.lock().unwrap();
        let packages = Self { directory };
        if !packages.base_image().exists() {
            let work = tempfile::tempdir_in(cache).unwrap();
            let work = work.path();
            fs::write(work.join("requirements.txt"), REQUIREMENTS).unwrap();
            run(Command::new("sh")
                .args(["-ec", DOWNLOAD])
                .arg(debian_root(&["python3", "python3-pip"]))
                .current_dir(work));
            let archive = pack(&work.join("base"), work);
            run(Command::new("cp").arg("-R").arg(work.join("simple")).arg(&packages.directory));
            fs::rename(archive, packages.base_image()).unwrap();
        }
        packages
    }

    pub fn base_image(&self) -> PathBuf {
        self.directory.join("debian.tar")
    }

    /// Serves the packages, and returns the flags that build from them.
    pub async fn serve(&self, world: &World) -> Vec<String> {
        run(Command::new("cp").arg("-Rs").arg(self.directory.join("simple")).arg(world.pages()));
        fs::create_dir(world.pages().join("empty")).unwrap();
        fs::write(world.pages().join("empty/Packages"), "").unwrap();
        eventually("the mirror responds", || async {
            page(&format!("{ALLOWED}:80"), "/").await.map_err(|error| error.to_string())
        })
        .await;
        vec![
            format!("--build-arg=APT_MIRROR=deb [trusted=yes] http://{ALLOWED}/empty ./"),
            format!("--build-arg=PIP_INDEX_URL=http://{ALLOWED}/simple"),
            "--build-arg=PACKAGES=python3".to_owned(),
            "--build-arg=PYTHON_PACKAGES=pandas".to_owned(),
        ]
    }

    /// Installs the template in a secured cluster whose agents have the runtime `oci` and [`World::agent_flags`].
    pub async fn install(&self, cluster: &Cluster, world: &World) {
        let mut install = cluster.admin_command(&format!("template install {TEMPLATE}"));
        run(install.arg("--base-image").arg(self.base_image()).args(self.serve(world).await));
        // A debug build may take minutes to unpack the image.
        run(&mut cluster.admin_command(&format!("run --deadline 5m --template {TEMPLATE} -- true")));
    }
}
