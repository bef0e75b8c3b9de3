//! The runtime `oci`: its options, forks and saved memory, crashes of its agent, and `dev` without root.

mod accounts;
mod bursts;
mod commits;
mod crashes;
mod forks;
mod host_dirs;
mod kept_files;
mod layers;
mod model;
mod new_image;
mod options;
pub mod reboot;
pub mod rootless;
pub mod saved;
mod saved_pages;
mod saved_programs;
mod shown_limits;
mod supervisor;

use std::fs;
use std::path::PathBuf;

/// The processes whose command line or environment contains `text`, each with its name and directory.
pub fn processes_with(text: &str) -> Vec<(String, PathBuf)> {
    let read = |path: PathBuf| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
    let all = fs::read_dir("/proc").unwrap().map(|entry| entry.unwrap().path());
    all.filter(|process| ["cmdline", "environ"].iter().any(|file| read(process.join(file)).contains(text)))
        .map(|process| (read(process.join("comm")).trim().to_owned(), process))
        .collect()
}
