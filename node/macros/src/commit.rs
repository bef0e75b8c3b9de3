//! Finds the commit for `--version`. A build script would recompile its whole package after every commit.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use proc_macro2::TokenStream;
use quote::quote;

pub(crate) fn expand() -> TokenStream {
    let commit = rev_parse(&["--short=8", "HEAD"]).unwrap_or_else(|| "unknown".to_owned());
    // Every commit and checkout appends to this log. Including it makes cargo watch it, and adds nothing to the binary.
    let log = rev_parse(&["--path-format=absolute", "--git-path", "logs/HEAD"])
        .filter(|log| Path::new(log).exists());
    let watch = log.map(|log| {
        quote!(
            const _: &[u8] = include_bytes!(#log);
        )
    });
    // A build outside a Git checkout can name its commit.
    quote!({
        #watch
        option_env!("SANDKEEPER_COMMIT").filter(|commit| !commit.is_empty()).unwrap_or(#commit)
    })
}

fn rev_parse(arguments: &[&str]) -> Option<String> {
    let root = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR")?).join("../..");
    // A packaged crate may be built inside an unrelated repository.
    if !root.join(".git").exists() {
        return None;
    }
    let output = Command::new("git").current_dir(root).arg("rev-parse").args(arguments).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
