//! Reads a problem package. Nothing of it is executed here. Everything blocks.
//!
//! A feature that is not supported is an error if verdicts or scores depend on it, and otherwise a warning.

mod icpc;
mod polygon;
#[cfg(test)]
mod tests;
mod unzip;
mod warnings;
mod xml;

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};

use crate::problem::Problem;
use crate::tree::Tree;

/// Reads a directory or a zip archive. An archive is unpacked below the empty directory `scratch`.
pub fn read(path: &Path, scratch: &Path) -> Result<Problem> {
    // Other users must not read the hidden tests.
    let scratch = &scratch.join("package");
    let read = || {
        let limit = if path.is_dir() { None } else { Some(unzip::unpack(path, scratch)?) };
        let mut tree = Tree::open(if limit.is_some() { scratch } else { path })?;
        // An archive often has the package in a directory.
        if let [only] = &tree.children("")?[..]
            && only != "data"
            && tree.is_directory(only)
        {
            tree = Tree::open(&tree.resolve(only)?)?;
        }
        let problem = if tree.has(polygon::DESCRIPTOR) && !tree.has(icpc::DESCRIPTOR) {
            polygon::read(&tree)?
        } else if tree.has(icpc::DESCRIPTOR) || tree.has("data") {
            icpc::read(&tree)?
        } else {
            bail!("it has neither problem.yaml nor problem.xml; for a directory of tests, pass --tests");
        };
        let count = problem.tests.len();
        ensure!(count > 0, "it has no tests");
        if let Some(limit) = limit {
            // A link counts as a copy of its file.
            let mut size = 0;
            for test in &problem.tests {
                for file in test.files() {
                    size += file.metadata()?.len();
                }
                ensure!(
                    size <= limit,
                    unzip::too_large(&format!("with links, the test {}", test.name), limit)
                );
            }
        }
        Ok(problem)
    };
    read().with_context(|| format!("cannot use the package {}", path.display()))
}
