//! The modules of a crate form layers without cycles.

use std::fs;

use crate::module_graph::ModuleGraph;
use crate::workspace::{packages, targets};

#[test]
fn no_crate_has_a_module_cycle() {
    let mut found = Vec::new();
    for target in packages().flat_map(targets) {
        let cycles = ModuleGraph::read(target.src_path.as_ref()).cycles();
        found.extend(cycles.into_iter().map(|edge| format!("{}: {edge}", target.name)));
    }
    assert!(
        found.is_empty(),
        "these dependencies form cycles; move shared items into a leaf module:\n{}",
        found.join("\n")
    );
}

/// The edges on cycles in a crate where `high` uses `low::inner`, and `low::inner` also contains `code`.
fn cycles_with(code: &str) -> Vec<String> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let write = |name, source: &str| fs::write(directory.path().join(name), source).expect("it is writable");
    write("lib.rs", "mod high; mod low; mod leaf { pub struct Leaf; } pub use high::High as Exported;");
    write("high.rs", "use crate::{leaf::Leaf, low::inner::Low}; pub struct High(Low, Leaf);");
    write("low.rs", &format!("pub mod inner {{ pub struct Low(crate::leaf::Leaf); {code} }}"));
    let cycles = ModuleGraph::read(&directory.path().join("lib.rs")).cycles();
    cycles.iter().map(|line| line.split_once(": ").expect("an edge has causes").0.to_owned()).collect()
}

#[test]
fn the_detector_finds_a_cycle_however_it_is_written() {
    for code in [
        "use crate::high::High;",
        "use super::super::high::*;",
        "fn through_a_re_export(_: crate::Exported) {}",
        "fn in_a_macro() { assert!(size_of::<crate::high::High>() > 0); }",
        "macro_rules! new { () => { $crate::Exported::new() }; }",
    ] {
        assert_eq!(cycles_with(code), ["high -> low", "low -> high"], "{code}");
    }
}

#[test]
fn the_detector_accepts_layers_and_ignores_test_code() {
    for code in ["", "#[cfg(test)] mod tests { use crate::high::High; }"] {
        assert_eq!(cycles_with(code), [""; 0], "{code}");
    }
}
