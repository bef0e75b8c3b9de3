//! Builds image archives in the OCI layout.

use std::fmt::Write as _;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use aws_lc_rs::digest::SHA256;
use serde_json::{Value, json};
use tar::{Builder, EntryType, Header};

/// The static multi-call binary that images are built from.
pub(crate) const BUSYBOX_PROGRAM: &str = "/bin/busybox";

/// An image builder: Debian's busybox, a user `app` (1000), and a configuration.
#[derive(Clone, Debug)]
pub struct Archive {
    name: String,
    config: Value,
    files: Vec<(String, Vec<u8>)>,
    /// Paths and their owners.
    directories: Vec<(String, u64)>,
    is_scratch: bool,
}

impl Archive {
    /// The image [`crate::BUSYBOX`]: it runs `sh`, as root.
    pub fn busybox() -> Self {
        let config = json!({ "Cmd": ["sh"], "Env": ["PATH=/bin"] });
        Self {
            name: crate::BUSYBOX.to_owned(),
            config,
            files: Vec::new(),
            directories: Vec::new(),
            is_scratch: false,
        }
    }

    /// An image `FROM scratch`, whose only file is `/busybox`.
    pub fn scratch() -> Self {
        let program = fs::read(BUSYBOX_PROGRAM).expect("busybox is installed");
        Self { is_scratch: true, ..Self::busybox() }.with_file("busybox", &program)
    }

    /// Sets the name (`registry/repository:tag`).
    pub fn named(self, name: &str) -> Self {
        Self { name: name.to_owned(), ..self }
    }

    /// Sets the OCI image's `config` (`User`, `Env`, `Entrypoint`, `Cmd`, `WorkingDir` and so on).
    pub fn with_config(self, config: Value) -> Self {
        Self { config, ..self }
    }

    /// Adds a file to an existing directory: `bin`, `etc`, `root` or `tmp`.
    pub fn with_file(mut self, path: &str, content: &[u8]) -> Self {
        self.files.push((path.to_owned(), content.to_vec()));
        self
    }

    /// Adds a directory whose user and group are `owner`.
    pub fn with_directory(mut self, path: &str, owner: u64) -> Self {
        self.directories.push((path.to_owned(), owner));
        self
    }

    /// Writes the archive, and returns its path.
    pub fn write(&self, path: &Path) -> PathBuf {
        let layer = self.layer();
        let diff = digest(&layer);
        let config = json!({
            "architecture": architecture(),
            "os": "linux",
            "config": self.config,
            "rootfs": { "type": "layers", "diff_ids": [diff] },
        });
        let config = config.to_string().into_bytes();
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": descriptor("application/vnd.oci.image.config.v1+json", &config),
            "layers": [descriptor("application/vnd.oci.image.layer.v1.tar", &layer)],
        });
        let manifest = manifest.to_string().into_bytes();
        let mut entry = descriptor("application/vnd.oci.image.manifest.v1+json", &manifest);
        let tag = self.name.rsplit_once(':').map_or("latest", |(_, tag)| tag);
        entry["annotations"] =
            json!({ "io.containerd.image.name": self.name, "org.opencontainers.image.ref.name": tag });
        let index = json!({ "schemaVersion": 2, "manifests": [entry] }).to_string();

        let mut archive = Builder::new(File::create(path).expect("the archive can be written"));
        add(&mut archive, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#, 0o644);
        add(&mut archive, "index.json", index.as_bytes(), 0o644);
        for blob in [&layer, &config, &manifest] {
            let digest = digest(blob);
            add(&mut archive, &format!("blobs/{}", digest.replace(':', "/")), blob, 0o644);
        }
        archive.finish().expect("the archive can be written");
        path.to_owned()
    }

    fn layer(&self) -> Vec<u8> {
        let mut layer = if self.is_scratch { Builder::new(Vec::new()) } else { Self::base() };
        for (path, owner) in &self.directories {
            let mut header = header(EntryType::Directory, 0, 0o755);
            header.set_uid(*owner);
            header.set_gid(*owner);
            layer.append_data(&mut header, format!("{path}/"), &[][..]).expect("memory can be written");
        }
        for (path, content) in &self.files {
            add(&mut layer, path, content, 0o755);
        }
        layer.into_inner().expect("memory can be written")
    }

    /// The directories, programs and users of [`Archive::busybox`].
    fn base() -> Builder<Vec<u8>> {
        let mut layer = Builder::new(Vec::new());
        for (folder, mode) in [
            ("bin", 0o755),
            ("dev", 0o755),
            ("etc", 0o755),
            ("proc", 0o755),
            ("root", 0o700),
            ("tmp", 0o1777),
        ] {
            let mut header = header(EntryType::Directory, 0, mode);
            layer.append_data(&mut header, format!("{folder}/"), &[][..]).expect("memory can be written");
        }
        let program = fs::read(BUSYBOX_PROGRAM).expect("busybox is installed");
        add(&mut layer, "bin/busybox", &program, 0o755);
        for applet in applets() {
            let mut header = header(EntryType::Symlink, 0, 0o777);
            layer
                .append_link(&mut header, format!("bin/{applet}"), "busybox")
                .expect("memory can be written");
        }
        add(
            &mut layer,
            "etc/passwd",
            b"root:x:0:0:root:/root:/bin/sh\napp:x:1000:1000:app:/tmp:/bin/sh\n",
            0o644,
        );
        add(&mut layer, "etc/group", b"root:x:0:\napp:x:1000:\nstaff:x:50:app\n", 0o644);
        layer
    }
}

fn header(kind: EntryType, size: usize, mode: u32) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(size as u64);
    header.set_mode(mode);
    // A fixed time gives the same content the same digest.
    header.set_mtime(0);
    header.set_uid(0);
    header.set_gid(0);
    header
}

fn add<W: std::io::Write>(archive: &mut Builder<W>, path: &str, content: &[u8], mode: u32) {
    let mut header = header(EntryType::Regular, content.len(), mode);
    archive.append_data(&mut header, path, content).expect("the archive can be written");
}

/// The busybox applets, except `busybox` itself.
fn applets() -> Vec<String> {
    let output = Command::new(BUSYBOX_PROGRAM).arg("--list").output().expect("busybox runs");
    let applets = String::from_utf8_lossy(&output.stdout).into_owned();
    applets.lines().filter(|applet| *applet != "busybox").map(str::to_owned).collect()
}

/// The OCI name of this machine's CPU architecture.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

fn digest(content: &[u8]) -> String {
    let mut text = "sha256:".to_owned();
    for byte in aws_lc_rs::digest::digest(&SHA256, content).as_ref() {
        write!(text, "{byte:02x}").expect("text can be written");
    }
    text
}

fn descriptor(media_type: &str, content: &[u8]) -> Value {
    json!({ "mediaType": media_type, "digest": digest(content), "size": content.len() })
}
