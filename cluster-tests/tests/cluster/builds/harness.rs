//! Clusters that build images, base images, and build contexts.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use cluster_tests::scripts::{image_cache, printed_path, run, script};
use cluster_tests::{Cluster, ClusterOptions, Ended, Security, VolumeOptions};
use test_containerd::Archive;

/// The name of the busybox image. It is on loopback, so a mistake never leads to a public registry.
pub const BASE: &str = "localhost:1/busybox:1";
/// The name of the image in [`debian_archive`].
pub const DEBIAN: &str = "localhost:1/debian:12";

/// Packs the root `$0` as the image `$1`, in the format of `docker save`.
const PACK: &str = r#"
    tar -C "$0" --xattrs --numeric-owner --exclude='./var/cache/apt/archives/*.deb' --exclude='./var/lib/apt/lists/*' \
        --exclude='./usr/share/doc/*' --exclude='./usr/share/locale/*' -cf layer.tar .
    printf '{"architecture":"%s","os":"linux","config":{"Cmd":["bash"]},
        "rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
        "$(dpkg --print-architecture)" $(sha256sum layer.tar | cut -c-64) >config.json
    printf '[{"Config":"config.json","RepoTags":["%s"],"Layers":["layer.tar"]}]' "$1" >manifest.json
    tar --remove-files -cf debian.tar manifest.json config.json layer.tar"#;

/// A secured cluster with a store and a secrets key, whose agents have the runtime `oci`.
pub fn options(nodes: usize, agents: usize) -> ClusterOptions {
    ClusterOptions {
        nodes,
        agents,
        agent_flags: vec!["--runtime=oci".to_owned()],
        volumes: Some(VolumeOptions::default()),
        security: Security::Secured,
        ..ClusterOptions::default()
    }
}

/// Starts a cluster whose default namespace has the image [`BASE`]. Agent `aN` has the label `name=aN`.
pub async fn start(options: ClusterOptions) -> Cluster {
    let mut cluster = Cluster::prepare(options).await;
    // Root of a user namespace must reach the agents' directories.
    fs::set_permissions(cluster.folder(), Permissions::from_mode(0o711)).unwrap();
    for (index, agent) in cluster.agents.iter_mut().enumerate() {
        agent.flags.push(format!("--label=name={}", agent.name));
        agent.flags.push(format!("--network-subnet=10.213.{index}.0/24"));
    }
    cluster.start_all().await;
    import(&cluster, "default", &Archive::busybox().named(BASE)).await;
    cluster
}

/// Imports an image into a namespace.
pub async fn import(cluster: &Cluster, namespace: &str, image: &Archive) {
    let file = tempfile::NamedTempFile::new_in(cluster.folder()).unwrap();
    cluster.cli(&format!("image import -n {namespace} {}", image.write(file.path()).display())).await;
}

/// Writes a new directory with a Dockerfile and other files.
pub fn context(cluster: &Cluster, dockerfile: &str, files: &[(&str, &str)]) -> PathBuf {
    let dir = tempfile::tempdir_in(cluster.folder()).unwrap().keep();
    for (name, content) in files.iter().chain(&[("Dockerfile", dockerfile)]) {
        let path = dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    dir
}

/// Runs `image build FLAGS` for a Dockerfile of `FROM` [`BASE`] and `steps`. The log is on standard error.
pub async fn build(cluster: &Cluster, flags: &str, steps: &str) -> Ended {
    let dir = context(cluster, &format!("FROM {BASE}\n{steps}"), &[]);
    cluster.try_cli(&format!("image build {flags} {}", dir.display())).await
}

/// A cached Debian 12 root with these packages, which the caller must not change. The first call needs the host's network,
/// so call this before `alone`.
pub fn debian_root(packages: &[&str]) -> PathBuf {
    cached("root.sh", &[&["bookworm"], packages].concat())
}

/// A cached Debian 13 root with Docker, Compose, podman and Redis. The first call needs the host's network, so call this
/// before `alone`.
pub fn docker_root() -> PathBuf {
    cached("docker-root.sh", &[])
}

/// Runs a script of `fixtures/debian/` that fills the image cache, and returns the path that it prints.
pub fn cached(name: &str, arguments: &[&str]) -> PathBuf {
    printed_path(script(&format!("cluster-tests/fixtures/debian/{name}")).arg(image_cache()).args(arguments))
}

/// Writes an archive of the image [`DEBIAN`], which has Python and pip. debootstrap needs the host's network, so call
/// this before `alone`.
pub fn debian_archive(work: &Path) -> PathBuf {
    pack(&debian_root(&["python3", "python3-pip"]), work)
}

/// Writes an archive of the image [`DEBIAN`] in `work`.
pub fn pack(root: &Path, work: &Path) -> PathBuf {
    run(Command::new("sh").args(["-ec", PACK]).arg(root).arg(DEBIAN).current_dir(work));
    work.join("debian.tar")
}
