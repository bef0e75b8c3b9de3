//! Describes a container's file completely, in the records of a PAX header.

use std::io;
use std::os::unix::fs::MetadataExt as _;

use sandkeeper_dockerfile::files::{CAPABILITIES, CAPABILITIES_RECORD, Node, capabilities};

use crate::exact::{self, ATTRIBUTE, Content, MARK};
use crate::host::Container;

/// Keeps the header below the 1 MiB that readers accept.
const MAX_ATTRIBUTE_BYTES: usize = 512 << 10;

/// Values by key.
pub(super) type Records = std::collections::BTreeMap<String, Vec<u8>>;

/// Returns the PAX records that a build keeps for a file: only its capabilities.
pub(super) fn for_build(node: &Node) -> Records {
    let found = node.metadata.is_file().then(|| capabilities(&node.path)).flatten();
    found.map(|value| (CAPABILITIES_RECORD.to_owned(), value)).into_iter().collect()
}

/// Returns the PAX records that a commit keeps. Fails if the container has set an attribute that a copy would lack.
pub(super) fn for_commit(node: &Node, container: &Container<'_>, content: Content) -> io::Result<Records> {
    let mut records = for_build(node);
    let time = format!("{}.{:09}", node.metadata.mtime(), node.metadata.mtime_nsec());
    records.insert("mtime".to_owned(), time.into());
    records.insert(MARK.to_owned(), "1".into());
    // Without root, these are the kernel's, which escapes those that the container sets.
    let is_of_kernel = |name: &str| {
        container.is_rootless
            && name.strip_prefix("user.overlay.").is_some_and(|rest| !rest.starts_with("overlay."))
    };
    let mut bytes = 0;
    for name in exact::attribute_names(&node.path)?.into_iter().filter(|name| name != CAPABILITIES) {
        if content.keeps(&name) && !name.contains('=') {
            let key = format!("{ATTRIBUTE}{name}");
            let value =
                exact::map_ids(&name, exact::attribute(&node.path, &name)?, |id| inside(id, container.root));
            bytes += key.len() + value.len();
            records.insert(key, value);
        } else if name.starts_with("user.") && !is_of_kernel(&name) {
            return Err(unsupported(&format!("the extended attribute {name:?}")));
        }
        if bytes > MAX_ATTRIBUTE_BYTES {
            return Err(unsupported("a file with over 512 KiB of extended attributes"));
        }
    }
    Ok(records)
}

/// The refusal of a commit that would lose something.
pub(super) fn unsupported(what: &str) -> io::Error {
    io::Error::other(format!("an image cannot hold {what}; remove it, or use a sandbox with --disk"))
}

/// A container's id for a host id. Layers that are idmapped when they are mounted have the container's ids already.
pub(super) fn inside(id: u32, root: u32) -> u32 {
    id.checked_sub(root).unwrap_or(id)
}
