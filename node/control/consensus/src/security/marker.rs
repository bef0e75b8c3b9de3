//! `DATA/secured`: the file that makes a node demand TLS before it has read or received any state.

use std::path::Path;

use sandkeeper_control_log::storage::StorageError;
use sandkeeper_control_log::storage::files::{create_directory, failed, write_atomically};

const FILE: &str = "secured";
const NOTE: &str = "This node belongs to a secured cluster and starts only with --tls-dir.\n";

pub(super) fn exists(data_dir: &Path) -> Result<bool, StorageError> {
    let path = data_dir.join(FILE);
    path.try_exists().map_err(failed("read", &path))
}

/// Marks the data directory as secured, durably.
pub fn write(data_dir: &Path) -> Result<(), StorageError> {
    create_directory(data_dir)?;
    write_atomically(&data_dir.join(FILE), NOTE.as_bytes())
}
