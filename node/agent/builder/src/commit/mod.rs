//! Adds the writable layer of a container to its image.
//!
//! A commit is one more layer, with what differs since the last one. It first replaces the layers of earlier commits that are
//! no larger than itself. Their sizes thus grow downwards, which keeps them few, and a file is stored again only a few times.

mod difference;
mod history;
mod nested;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sandkeeper_dockerfile::digest::Digesting;
use sandkeeper_dockerfile::error::because;
use sandkeeper_dockerfile::image::{self, CONFIG_TYPE, Lineage, MANIFEST_TYPE, MAX_LAYERS, Metadata};
use sandkeeper_dockerfile::references::Descriptor;
use sandkeeper_system::unix_time;

use self::difference::Difference;
pub use self::history::History;
use crate::exact::Content;
use crate::files::{
    ChangeTime, Changes, Kind, Layer, PackHost, PackOptions, Packer, disk_usage, write_archive,
};
use crate::host::{BaseImage, Container};

/// Marks the layer of a commit in an image's history. It is part of the stored format.
const INSTRUCTION: &str = "sandkeeper fork";
/// A layer of up to this size is not worth keeping apart.
const SMALL_BYTES: u64 = 128 << 10;
/// The most layers that commits add to an image.
const MAX_COMMIT_LAYERS: usize = 16;
/// Layers are replaced once they hold this many times the bytes that are still in use.
const MAX_OVERHEAD: u64 = 2;

/// Writes the new blobs of the image into the empty directory `dir`, and returns them. The manifest comes last. Blocks.
///
/// # Errors
/// If the files cannot be read or written, or do not fit into an image.
pub fn commit(
    base: &BaseImage,
    container: &Container<'_>,
    dir: &Path,
) -> io::Result<Vec<(Descriptor, PathBuf)>> {
    commit_since(base, container, dir, &mut History::default())
}

/// Like [`commit`], but the image may also have the layers of earlier commits of this container. It adds itself to `history`.
///
/// # Errors
/// See [`commit`].
pub fn commit_since(
    base: &BaseImage,
    container: &Container<'_>,
    dir: &Path,
    history: &mut History,
) -> io::Result<Vec<(Descriptor, PathBuf)>> {
    let (changes, difference) = match add_to_history(base, container, history)? {
        Some(found) => found,
        None => begin_history(base, container, history)?,
    };
    let mut blobs = Vec::new();
    if !difference.is_empty() {
        if base.layers.len() - history.replaced() + history.layers().count() >= MAX_LAYERS {
            return Err(io::Error::other(format!(
                "its image has the limit of {MAX_LAYERS} layers; use --disk"
            )));
        }
        let path = dir.join("layer");
        let fill = |packer: &mut Packer<'_>| write(packer, &changes, &difference, container, dir);
        let layer = write_archive(&path, options(container, Content::Layer), fill)?;
        blobs.push((layer.blob.clone(), path));
        history.push(layer, difference.bytes, &changes.entries)?;
        wait_for_next_tick(&changes);
    }
    blobs.extend(write_documents(base, history, dir)?);
    Ok(blobs)
}

/// How many of an image's uppermost layers commits have added.
///
/// # Errors
/// If its configuration is invalid.
pub fn commit_layers(base: &BaseImage) -> io::Result<usize> {
    let lineage: Lineage = serde_json::from_slice(&base.config)?;
    let has_directories = base.lower.len() == base.layers.len();
    Ok(if has_directories { lineage.layers_on_top(INSTRUCTION).min(base.layers.len()) } else { 0 })
}

/// The number of layers of `base` that the commit with this manifest has replaced. They are the uppermost. Blocks.
///
/// # Errors
/// If the manifest cannot be read.
pub fn replaced_layers(base: &BaseImage, manifest: &Path) -> io::Result<usize> {
    let manifest: serde_json::Value = serde_json::from_slice(&fs::read(manifest)?)?;
    let layers = manifest["layers"].as_array().ok_or(io::ErrorKind::InvalidData)?;
    let common = base.layers.iter().zip(layers).take_while(|(old, new)| new["digest"] == old.digest).count();
    Ok(base.layers.len() - common)
}

impl History {
    /// Records that a layer of `base` has just been unpacked in the container's upper directory. `left` more follow. Blocks.
    ///
    /// # Errors
    /// If the files cannot be read or written.
    pub fn add_unpacked(
        &mut self,
        base: &BaseImage,
        container: &Container<'_>,
        left: usize,
    ) -> io::Result<()> {
        let lineage: Lineage = serde_json::from_slice(&base.config)?;
        let position = base.layers.len() - 1 - left;
        let layer = Layer {
            blob: base.layers[position].clone(),
            diff_id: lineage.rootfs.diff_ids.get(position).ok_or(io::ErrorKind::InvalidData)?.clone(),
            created: lineage.created.unwrap_or_default(),
        };
        if self.layers().next().is_none() {
            self.restart(container.unpacked_layers);
        }
        let changes = scan(base, container, container.unpacked_layers)?;
        let bytes = Difference::between(&self.last_index().unwrap_or_default(), &changes.entries).bytes;
        self.push(layer, bytes, &changes.entries)?;
        wait_for_next_tick(&changes);
        Ok(())
    }
}

fn options<'a>(container: &'a Container<'a>, content: Content) -> PackOptions<'a> {
    PackOptions { host: Some(PackHost::Container(container)), content, ..PackOptions::default() }
}

/// Lists the container's changes to `base` without its `replaced` uppermost layers.
fn scan<'a>(base: &BaseImage, container: &'a Container<'a>, replaced: usize) -> io::Result<Changes<'a>> {
    let mounted = base.lower.get(container.unpacked_layers..).unwrap_or_default();
    let directories = [&[container.upper.to_owned()], mounted].concat();
    let changed = 1 + replaced - container.unpacked_layers;
    let mut changes = Changes::scan(&directories, changed, PackHost::Container(container))?;
    nested::list(&mut changes, container)?;
    Ok(changes)
}

/// Drops the last commits of `history` that the new one replaces. `None`: it replaces all.
fn add_to_history<'a>(
    base: &BaseImage,
    container: &'a Container<'a>,
    history: &mut History,
) -> io::Result<Option<(Changes<'a>, Difference)>> {
    if history.layers().next().is_none() {
        return Ok(None);
    }
    let changes = scan(base, container, history.replaced())?;
    let used_bytes: u64 = changes.entries.iter().map(|entry| entry.bytes).sum();
    let kept = commit_layers(base)?.saturating_sub(history.replaced());
    while let Some(last_bytes) = history.last_bytes() {
        if let Some(index) = history.last_index() {
            let difference = Difference::between(&index, &changes.entries);
            let is_worth_keeping = last_bytes > difference.bytes.max(SMALL_BYTES)
                && history.bytes() + difference.bytes <= used_bytes * MAX_OVERHEAD + SMALL_BYTES
                && kept + history.layers().count() < MAX_COMMIT_LAYERS;
            if difference.is_empty() || is_worth_keeping {
                return Ok(Some((changes, difference)));
            }
        }
        history.pop();
    }
    Ok(None)
}

/// Chooses how many layers of `base` the container's first layer replaces.
fn begin_history<'a>(
    base: &BaseImage,
    container: &'a Container<'a>,
    history: &mut History,
) -> io::Result<(Changes<'a>, Difference)> {
    let commits = commit_layers(base)?;
    let mut replaced = container.unpacked_layers;
    loop {
        let changes = scan(base, container, replaced)?;
        let difference = Difference::between(&[], &changes.entries);
        let mut bytes = difference.bytes;
        let before = replaced;
        for from_top in before..commits {
            let stored = base.layers[base.layers.len() - 1 - from_top].size;
            let limit = bytes.max(SMALL_BYTES);
            // The compressed size spares the walk through a large layer.
            let is_small =
                from_top == replaced && stored <= limit && disk_usage(&base.lower[from_top])? <= limit;
            let is_crowded =
                commits - from_top >= MAX_COMMIT_LAYERS || base.layers.len() - from_top >= MAX_LAYERS;
            let hidden = changes.hidden_bytes[1 + from_top - container.unpacked_layers];
            if is_small || is_crowded || hidden * MAX_OVERHEAD > stored.max(SMALL_BYTES) {
                replaced = from_top + 1;
                bytes += stored;
            }
        }
        if replaced == before {
            history.restart(replaced);
            return Ok((changes, difference));
        }
    }
}

fn write(
    packer: &mut Packer<'_>,
    changes: &Changes<'_>,
    difference: &Difference,
    container: &Container<'_>,
    scratch: &Path,
) -> io::Result<()> {
    for written in &difference.written {
        let entry = &changes.entries[written.position];
        let name = if entry.path.as_os_str().is_empty() { Path::new(".") } else { &entry.path };
        let added = if entry.kind == Kind::Whiteout {
            packer.add_whiteout(name)
        } else if nested::is_generated(name, container) {
            nested::write(packer, name, container, options(container, Content::Nested), scratch)
        } else {
            changes.with_node(entry, |node| packer.add(name, node))
        };
        added.map_err(|error| because(format_args!("{:.200}", name.to_string_lossy()), &error))?;
        if written.is_emptied {
            packer.add_opaque_marker(name)?;
        }
    }
    difference.deleted.iter().try_for_each(|path| packer.add_whiteout(path))
}

/// Writes the configuration and the manifest.
fn write_documents(
    base: &BaseImage,
    history: &History,
    dir: &Path,
) -> io::Result<[(Descriptor, PathBuf); 2]> {
    let metadata: Metadata = serde_json::from_slice(&base.config)?;
    let mut lineage: Lineage = serde_json::from_slice(&base.config)?;
    let mut layers = base.layers[..base.layers.len() - history.replaced()].to_vec();
    lineage.history.truncate(lineage.history.len() - history.replaced());
    lineage.rootfs.diff_ids.truncate(layers.len());
    for layer in history.layers() {
        lineage.created = Some(layer.created.clone());
        lineage.push(INSTRUCTION, Some(layer.diff_id.clone()));
        layers.push(layer.blob.clone());
    }
    let write = |name: &str, media_type: &str, text: String| {
        let mut file = Digesting::new(File::create_new(dir.join(name))?);
        file.write_all(text.as_bytes())?;
        io::Result::Ok((file.descriptor(media_type), dir.join(name)))
    };
    let (config, config_path) = write("config", CONFIG_TYPE, image::configuration(&metadata, &lineage))?;
    let manifest = write("manifest", MANIFEST_TYPE, image::manifest(&config, layers, &BTreeMap::new()))?;
    Ok([(config, config_path), manifest])
}

/// File systems take times from a coarse clock. A write within the same tick as the last one would leave no trace.
fn wait_for_next_tick(changes: &Changes<'_>) {
    let ChangeTime { seconds, nanos } = changes.newest;
    // A time without a fraction may be from a file system that keeps only seconds.
    let tick = if nanos == 0 { Duration::from_millis(1_020) } else { Duration::from_millis(20) };
    let newest = Duration::from_secs(seconds.unsigned_abs()) + Duration::from_nanos(nanos.unsigned_abs());
    let now = unix_time::now();
    std::thread::sleep((newest + tick).saturating_sub(now).min(tick));
}
