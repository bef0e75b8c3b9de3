//! Measures the disk space that a sandbox uses, at a bounded cost.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sandkeeper_agent_base::spec::{SandboxSpec, VolumeKind};
use sandkeeper_async::blocking;
use sandkeeper_proto::v1;
use tokio::time::timeout;

use super::footprint::Footprint;
use crate::runtime::volumes::SandboxVolumes;

/// The longest scan of a directory tree, and the longest wait for another one.
pub(in crate::runtime) const SCAN_LIMIT: Duration = Duration::from_secs(2);
/// The result of a scan is reused for this many times its duration, so one sandbox takes at most 5% of a CPU.
const REUSE_FACTOR: u32 = 20;

/// The scans of writable layers and working directories. One runs at a time.
#[derive(Debug, Default)]
pub(in crate::runtime) struct Scans {
    /// By sandbox id.
    results: Mutex<HashMap<String, Scan>>,
    turn: tokio::sync::Mutex<()>,
}

/// The result of one scan.
#[derive(Clone, Copy, Debug)]
struct Scan {
    /// `None`: the scan has failed.
    bytes: Option<u64>,
    reused_until: Instant,
}

impl Scans {
    /// The recent result for a sandbox, or else that of `scan`, as the usage of `path`. `None`: it took too long.
    pub(in crate::runtime) async fn usage(
        &self,
        sandbox_id: &str,
        path: String,
        scan: impl Future<Output = Option<u64>>,
    ) -> Option<v1::DiskUsage> {
        let usage = |bytes: Option<u64>| Some(v1::DiskUsage { path, used_bytes: bytes?, size_bytes: None });
        if let Some(Scan { bytes, .. }) = self.recent(sandbox_id) {
            return usage(bytes);
        }
        let _turn = timeout(SCAN_LIMIT, self.turn.lock()).await.ok()?;
        if let Some(Scan { bytes, .. }) = self.recent(sandbox_id) {
            return usage(bytes);
        }
        let began = Instant::now();
        let bytes = scan.await;
        let reused_until = Instant::now() + began.elapsed() * REUSE_FACTOR;
        self.results.lock().insert(sandbox_id.to_owned(), Scan { bytes, reused_until });
        usage(bytes)
    }

    fn recent(&self, sandbox_id: &str) -> Option<Scan> {
        let mut results = self.results.lock();
        let now = Instant::now();
        results.retain(|_, scan| scan.reused_until > now);
        results.get(sandbox_id).copied()
    }
}

/// The space below a directory, without other file systems and the targets of links. `None` if the directory is
/// missing, or the scan exceeds [`SCAN_LIMIT`]. Blocks.
pub(in crate::runtime) fn directory_bytes(top: PathBuf) -> Option<u64> {
    let began = Instant::now();
    fs::symlink_metadata(&top).ok()?;
    let found = Footprint::below(vec![top], SCAN_LIMIT);
    (began.elapsed() <= SCAN_LIMIT).then_some(found.bytes)
}

/// The usage of a sandbox's volumes, the disk first.
pub(in crate::runtime) async fn volumes(
    volumes: &SandboxVolumes,
    sandbox: &SandboxSpec,
) -> Vec<v1::DiskUsage> {
    let Some(manager) = volumes.manager().filter(|_| !sandbox.volumes.is_empty()) else { return Vec::new() };
    let mut mounted = Vec::new();
    for volume in &sandbox.volumes {
        let id = &volume.volume_id;
        let attachment = volume.attachment;
        let source = manager.mounted_at(id, attachment).or_else(|| manager.raw_image(id, attachment));
        let Some(source) = source else { continue };
        match volume.kind {
            VolumeKind::Disk => mounted.insert(0, ("/".to_owned(), source)),
            VolumeKind::Named | VolumeKind::Home => mounted.push((volume.path.clone(), source)),
            VolumeKind::Machine if sandbox.saves_memory() && sandbox.volume(VolumeKind::Disk).is_none() => {
                mounted.insert(0, ("/".to_owned(), source));
            }
            VolumeKind::Machine => {}
        }
    }
    let usage = |(path, source): (String, PathBuf)| {
        // The host does not read the file system of a virtual machine, so the allocated part of its image counts.
        if let Some(image) = fs::metadata(&source).ok().filter(fs::Metadata::is_file) {
            let used_bytes = image.len().min(image.blocks() * 512);
            return Some(v1::DiskUsage { path, used_bytes, size_bytes: Some(image.len()) });
        }
        let found = rustix::fs::statvfs(&source).ok()?;
        let used_bytes = found.f_blocks.saturating_sub(found.f_bfree) * found.f_frsize;
        Some(v1::DiskUsage { path, used_bytes, size_bytes: Some(found.f_blocks * found.f_frsize) })
    };
    blocking(move || mounted.into_iter().filter_map(usage).collect()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_add_nothing_to_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let content: Vec<u8> = std::iter::repeat_with(rand::random).take(1 << 18).collect();
        fs::write(outside.path().join("file"), &content).unwrap();
        fs::create_dir(dir.path().join("inner")).unwrap();
        fs::write(dir.path().join("inner/file"), &content).unwrap();
        fs::hard_link(dir.path().join("inner/file"), dir.path().join("hard")).unwrap();
        std::os::unix::fs::symlink(outside.path(), dir.path().join("soft")).unwrap();
        let bytes = directory_bytes(dir.path().to_owned()).unwrap();
        assert!((1 << 18..1 << 19).contains(&bytes), "{bytes}");
        assert_eq!(directory_bytes(dir.path().join("missing")), None);
    }
}
