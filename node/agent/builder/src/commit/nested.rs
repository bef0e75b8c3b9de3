//! Adds an archive of each container engine's data to a commit. That data has whiteouts of its own, which a layer could not hold.

use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::{fs, io};

use sandkeeper_dockerfile::error::because;
use sandkeeper_dockerfile::files::Node;

use crate::exact::NESTED;
use crate::files::{
    Change, Changes, Kind, PackOptions, Packer, Stamp, TreeSummary, walk_live, write_archive,
};
use crate::host::Container;

/// Adds the entries of the archives to the changes of a container.
pub(super) fn list(changes: &mut Changes<'_>, container: &Container<'_>) -> io::Result<()> {
    if container.nested.is_empty() {
        return Ok(());
    }
    let top = Path::new(NESTED);
    if changes.entries.iter().any(|entry| entry.path == top && entry.kind != Kind::Whiteout) {
        return Err(io::Error::other(format!(
            "{NESTED}: this name is reserved for the data of nested containers; rename the file"
        )));
    }
    let mut archives = Vec::new();
    for data in container.nested {
        if data.path.read_dir().is_ok_and(|mut entries| entries.next().is_none()) {
            continue;
        }
        let stamped = changes.stamp_tree(&data.path);
        let TreeSummary { stamp, bytes } =
            stamped.map_err(|error| because(format_args!("/var/lib/{}", data.name), &error))?;
        archives.push(Change::generated(data.archive(), Kind::File, stamp, bytes));
    }
    if !archives.is_empty() {
        changes.entries.retain(|entry| entry.path != top);
        changes.entries.push(Change::generated(top.to_owned(), Kind::OpaqueDirectory, Stamp::default(), 0));
        changes.entries.extend(archives);
        changes.entries.sort_by(|a, b| a.path.cmp(&b.path));
    }
    Ok(())
}

/// Whether [`list`] has added the entry.
pub(super) fn is_generated(path: &Path, container: &Container<'_>) -> bool {
    !container.nested.is_empty() && path.starts_with(NESTED)
}

/// Writes such an entry. `options` are those of an archive.
pub(super) fn write(
    packer: &mut Packer<'_>,
    path: &Path,
    container: &Container<'_>,
    options: PackOptions<'_>,
    scratch: &Path,
) -> io::Result<()> {
    let file = scratch.join(path);
    let Some(data) = container.nested.iter().find(|data| data.archive() == path) else {
        fs::DirBuilder::new().mode(0o700).create(&file)?;
        return packer.add(path, &Node::at(file)?);
    };
    let written = write_archive(&file, options, |packer| {
        packer.add(Path::new("."), &Node::at(data.path.clone())?)?;
        walk_live(&data.path, &mut |path, node| packer.add(path, node).map(|()| true))
    });
    written.map_err(|error| because(format_args!("/var/lib/{}", data.name), &error))?;
    packer.add(path, &Node::at(file.clone())?)?;
    fs::remove_file(file)
}
