//! Finds the host's programs.

use std::env;
use std::ffi::OsStr;
use std::path::PathBuf;

/// The directories that root's `PATH` has, and a user's often lacks.
pub const ROOT_DIRS: [&str; 2] = ["/usr/sbin", "/sbin"];

/// The absolute path of a program. A bare name is searched in `PATH`, and then in [`ROOT_DIRS`].
pub fn find(name: &str) -> Option<PathBuf> {
    if name.contains('/') {
        return std::path::absolute(name).ok().filter(|path| path.is_file());
    }
    candidates(name, &ROOT_DIRS).next()
}

/// Every file called `name` in `PATH`, and then in `further_dirs`.
pub fn candidates(name: &str, further_dirs: &[&str]) -> impl Iterator<Item = PathBuf> + use<> {
    search(name, &env::var_os("PATH").unwrap_or_default(), further_dirs).into_iter()
}

fn search(name: &str, search_path: &OsStr, further_dirs: &[&str]) -> Vec<PathBuf> {
    let dirs = env::split_paths(search_path).chain(further_dirs.iter().map(PathBuf::from));
    // A relative entry would let the working directory choose what root runs.
    dirs.filter(|dir| dir.is_absolute()).map(|dir| dir.join(name)).filter(|path| path.is_file()).collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_search_path_comes_first_and_relative_entries_are_ignored() {
        // Tests run in their crate's directory.
        let here = env!("CARGO_MANIFEST_DIR");
        let other = tempfile::tempdir().unwrap();
        std::fs::write(other.path().join("Cargo.toml"), "").unwrap();
        let search_path = format!(".::{}", other.path().display());
        assert_eq!(
            search("Cargo.toml", search_path.as_ref(), &[here]),
            [other.path().join("Cargo.toml"), Path::new(here).join("Cargo.toml")]
        );
        assert!(search("src", here.as_ref(), &[]).is_empty());
    }
}
