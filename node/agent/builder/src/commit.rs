//! Adds the writable layer of a container to its image.
//!
//! The new layer replaces those of earlier commits, and holds only what is still visible of them. The lowest of them stays
//! if it is large and mostly unchanged, so that the copies of one snapshot share it. Commits thus add at most two layers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use crate::digest::Digesting;
use crate::error::because;
use crate::exact::{Content, NESTED};
use crate::files::{Cover, Node, PackHost, PackOptions, Packer, Stack, disk_usage, walk_live, write_archive};
use crate::host::{BaseImage, Container, Descriptor};
use crate::image::{self, CONFIG_TYPE, Lineage, MANIFEST_TYPE, MAX_LAYERS, Metadata};

/// Marks the layer of a commit in an image's history. It is part of the stored format.
const INSTRUCTION: &str = "sandkeeper fork";
/// The smallest layer that is worth sharing, compressed.
const MIN_SHARED_BYTES: u64 = 16 << 20;
/// A shared layer is replaced once more than one part in this many is overwritten or deleted.
const MAX_HIDDEN_SHARE: u64 = 10;

/// Writes the new blobs of the image into the empty directory `dir`, and returns them. The manifest comes last. Blocks.
///
/// # Errors
/// If the files cannot be read or written, or do not fit into an image.
pub fn commit(
    base: &BaseImage,
    container: &Container<'_>,
    dir: &Path,
) -> io::Result<Vec<(Descriptor, PathBuf)>> {
    let metadata: Metadata = serde_json::from_slice(&base.config)?;
    let mut lineage: Lineage = serde_json::from_slice(&base.config)?;
    let directories = [&[container.upper.to_owned()], &base.lower[..]].concat();
    let replaced = count_replaced(base, &lineage, &directories, container)?;
    let mut layers = base.layers[..base.layers.len() - replaced].to_vec();
    if layers.len() >= MAX_LAYERS {
        return Err(io::Error::other(format!("its image has the limit of {MAX_LAYERS} layers; use --disk")));
    }
    let path = dir.join("layer");
    let layer = write_archive(&path, options(container, Content::Layer), |packer| {
        let (changes, kept) = directories.split_at(replaced + 1);
        packer.add(Path::new("."), &Node::at(container.upper.to_owned())?)?;
        let has_nested = add_nested(packer, container, dir)?;
        add_changes(packer, container, changes, kept, has_nested)
    })?;
    lineage.history.truncate(lineage.history.len() - replaced);
    lineage.rootfs.diff_ids.truncate(layers.len());
    lineage.created = Some(layer.created);
    lineage.push(INSTRUCTION, Some(layer.diff_id));
    layers.push(layer.blob.clone());
    let write = |name: &str, media_type: &str, text: String| {
        let mut file = Digesting::new(File::create_new(dir.join(name))?);
        file.write_all(text.as_bytes())?;
        io::Result::Ok((file.descriptor(media_type), dir.join(name)))
    };
    let config = write("config", CONFIG_TYPE, image::configuration(&metadata, &lineage))?;
    let manifest = write("manifest", MANIFEST_TYPE, image::manifest(&config.0, layers, &BTreeMap::new()))?;
    Ok(vec![(layer.blob, path), config, manifest])
}

/// The number of layers of `base` that the commit with this manifest has replaced. They are the uppermost. Blocks.
///
/// # Errors
/// If the manifest cannot be read.
pub fn replaced_layers(base: &BaseImage, manifest: &Path) -> io::Result<usize> {
    let manifest: serde_json::Value = serde_json::from_slice(&fs::read(manifest)?)?;
    let layers = manifest["layers"].as_array().ok_or(io::ErrorKind::InvalidData)?;
    Ok(base.layers.len().saturating_sub(layers.len().saturating_sub(1)))
}

fn options<'a>(container: &'a Container<'a>, content: Content) -> PackOptions<'a> {
    PackOptions { host: Some(PackHost::Container(container)), content, ..PackOptions::default() }
}

/// How many layers of `base` the new one replaces. `directories`: those of the whole overlay, the uppermost first.
fn count_replaced(
    base: &BaseImage,
    lineage: &Lineage,
    directories: &[PathBuf],
    container: &Container<'_>,
) -> io::Result<usize> {
    let commits = lineage.layers_on_top(INSTRUCTION).min(base.layers.len());
    if commits == 0 || base.lower.len() != base.layers.len() {
        return Ok(0);
    }
    let lowest = base.layers.len() - commits;
    if base.layers[lowest].size < MIN_SHARED_BYTES || lowest + 1 >= MAX_LAYERS {
        return Ok(commits);
    }
    let total = disk_usage(&directories[commits])?;
    let mut hidden = total;
    Stack::open(&directories[..=commits], PackHost::Container(container))?.walk_visible(
        commits,
        &mut |_, node| {
            hidden = hidden.saturating_sub(node.disk_usage());
            Ok(true)
        },
    )?;
    Ok(if hidden > total / MAX_HIDDEN_SHARE { commits } else { commits - 1 })
}

/// Adds what the layers `changes` do to the layers `kept`. `has_nested`: the directory [`NESTED`] is written already.
fn add_changes(
    packer: &mut Packer<'_>,
    container: &Container<'_>,
    changes: &[PathBuf],
    kept: &[PathBuf],
    has_nested: bool,
) -> io::Result<()> {
    let stack = Stack::open(changes, PackHost::Container(container))?;
    let kept = Stack::open(kept, PackHost::Container(container))?;
    let mut add = |path: &Path, node: &Node| {
        let is_reserved = !container.nested.is_empty() && path == Path::new(NESTED);
        if is_reserved && !node.is_whiteout() {
            return Err(io::Error::other(
                "this name is reserved for the data of nested containers; rename the file",
            ));
        }
        // Whiteouts that hide nothing would accumulate.
        if (is_reserved && has_nested) || (node.is_whiteout() && kept.cover(path)? == Cover::Nothing) {
            return Ok(false);
        }
        let is_opaque = node.metadata.is_dir() && stack.cover(path)? == Cover::Opaque;
        packer.add_change(path, node, is_opaque).map(|()| true)
    };
    (0..changes.len()).try_for_each(|layer| stack.walk_visible(layer, &mut add))
}

/// Adds an archive of each container engine's data, and returns whether there is any. That data has whiteouts of its own,
/// which a layer could not hold.
fn add_nested(packer: &mut Packer<'_>, container: &Container<'_>, scratch: &Path) -> io::Result<bool> {
    let mut has_nested = false;
    for data in container.nested {
        if data.path.read_dir()?.next().is_none() {
            continue;
        }
        if !has_nested {
            has_nested = true;
            fs::DirBuilder::new().mode(0o700).create(scratch.join(NESTED))?;
            packer.add_change(Path::new(NESTED), &Node::at(scratch.join(NESTED))?, true)?;
        }
        let archive = scratch.join(data.archive());
        let written = write_archive(&archive, options(container, Content::Nested), |packer| {
            packer.add(Path::new("."), &Node::at(data.path.clone())?)?;
            walk_live(&data.path, &mut |path, node| packer.add(path, node).map(|()| true))
        });
        written.map_err(|error| because(format_args!("/var/lib/{}", data.name), &error))?;
        packer.add(&data.archive(), &Node::at(archive.clone())?)?;
        fs::remove_file(archive)?;
    }
    Ok(has_nested)
}
