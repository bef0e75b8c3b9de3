//! Resolves, checks and creates the mount points of a command.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use sandkeeper_dockerfile::error::{Result, bail, because};
use sandkeeper_dockerfile::plan::{REPLACEABLE, RESERVED, check_target};

use super::workspace::{Workspace, WritableLayer};
use crate::cache::Scratch;
use crate::files::Tree;
use crate::host::{Command, Mount, MountSource};

/// Puts the mount points into a layer of their own, so that they do not enter the image, and returns that layer.
/// Replaces each target with its resolved path, so that the OCI runtime follows no link.
pub(super) fn prepare(command: &mut Command, workspace: Workspace<'_>) -> Result<Scratch> {
    let WritableLayer { scratch: layer, root } = workspace.new_layer(&command.root.lower)?;
    let tree = workspace.mount(&root)?;
    for path in RESERVED.map(Path::new) {
        if Path::new("/").join(tree.resolve(path)?) != path {
            bail!("{} is a link in the image; make it a directory", path.display());
        }
        create(workspace, &tree, path, true)?;
    }
    for path in workspace.host.mounted_files() {
        create(workspace, &tree, Path::new(path), false)?;
    }
    create_working_dir(workspace, &tree, command)?;
    let targets = create_targets(workspace, &tree, &command.mounts)?;
    for (mount, target) in command.mounts.iter_mut().zip(targets) {
        mount.target = target;
    }
    command.root.lower.insert(0, layer.files());
    Ok(layer)
}

/// Unlike a mount point, a missing working directory enters the image.
fn create_working_dir(workspace: Workspace<'_>, tree: &Tree<'_>, command: &Command) -> io::Result<()> {
    let path = tree.resolve(Path::new(&command.working_dir))?;
    if tree.is_dir(&path)? {
        return Ok(());
    }
    create(workspace, tree, Path::new(&command.working_dir), true)?;
    workspace.transfer(&File::open(&command.root.upper)?, workspace.pack_options(), &|packer| {
        let mut directories = path.ancestors().filter(|directory| directory.file_name().is_some());
        directories.try_for_each(|directory| packer.add(directory, &tree.require(directory)?))
    })
}

/// Returns the resolved target of each mount.
fn create_targets(workspace: Workspace<'_>, tree: &Tree<'_>, mounts: &[Mount]) -> Result<Vec<PathBuf>> {
    let mut targets: Vec<PathBuf> = Vec::new();
    for Mount { target, source } in mounts {
        let earlier = || mounts.iter().zip(&targets).rev();
        // An outer mount hides the image's links.
        let nested =
            earlier().find_map(|(outer, at)| Some(at.join(target.strip_prefix(&outer.target).ok()?)));
        let resolved = match nested {
            Some(path) => path.components().collect(),
            None if REPLACEABLE.iter().any(|path| target.starts_with(path)) => target.clone(),
            None => Path::new("/").join(tree.resolve(target)?),
        };
        check_target(&resolved)?;
        let is_dir = !matches!(source, MountSource::Bind { path, .. } if path.is_file());
        if let Some((outer, within)) =
            earlier().find_map(|(outer, at)| Some((outer, resolved.strip_prefix(at).ok()?)))
            && let MountSource::Bind { path, .. } = &outer.source
        {
            let files = workspace.open(path)?;
            if !target.starts_with(&outer.target) || files.resolve(within)? != within {
                bail!(
                    "the target {} is nested in the mount at {} through a link; use a path without links",
                    target.display(),
                    outer.target.display()
                );
            }
            create(workspace, &files, within, is_dir)?;
        } else {
            create(workspace, tree, &resolved, is_dir)?;
        }
        targets.push(resolved);
    }
    Ok(targets)
}

fn create(workspace: Workspace<'_>, tree: &Tree<'_>, path: &Path, is_dir: bool) -> io::Result<()> {
    let create = || {
        let resolved = tree.resolve(path)?;
        if is_dir {
            workspace.create_directories(tree, &resolved, None, None)?;
        } else if tree.find(&resolved)?.is_none()
            && let Some(parent) = resolved.parent()
        {
            workspace.create_directories(tree, parent, None, None)?;
            File::create_new(tree.host_path(&resolved))?;
        }
        Ok(())
    };
    create().map_err(|error| because(format_args!("cannot create {}", path.display()), &error))
}
