//! Rules for the `Cargo.toml` files.

use std::path::PathBuf;

use cargo_metadata::{Dependency, DependencyKind, Target};

use crate::workspace::{directory, is_test_crate, package, packages, read, sources, targets};

#[test]
fn only_the_root_manifest_sets_dependency_versions() {
    for package in packages() {
        let manifest = read(package.manifest_path.as_std_path());
        let mut in_dependencies = false;
        for line in manifest.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            if line.starts_with('[') {
                in_dependencies = line.contains("dependencies");
            } else if in_dependencies {
                assert!(line.contains("workspace = true"), "{}: move {line:?} to the root", package.name);
            }
        }
    }
}

#[test]
fn exactly_the_product_crates_can_be_published() {
    for package in packages() {
        assert_eq!(package.publish.is_some(), is_test_crate(package), "`publish` of {}", package.name);
    }
}

#[test]
fn all_tests_share_one_set_of_features() {
    let shared = package("test-features");
    for package in packages().filter(|package| package.name != shared.name) {
        for used in package.dependencies.iter().filter(|used| used.path.is_none() && !used.optional) {
            let covers = |listed: &Dependency| {
                listed.name == used.name
                    && (listed.kind == DependencyKind::Build) == (used.kind == DependencyKind::Build)
                    && used.features.iter().all(|feature| listed.features.contains(feature))
            };
            assert!(
                shared.dependencies.iter().any(covers),
                "add {} to cluster-tests/support/features/Cargo.toml, as {} has it",
                used.name,
                package.name
            );
        }
        assert!(
            package.targets.iter().all(|target| !target.test)
                || package.dependencies.iter().any(|used| used.name == shared.name.as_str()),
            "add test-features to the dev-dependencies of {}",
            package.name
        );
    }
}

/// The files of a library, of a program with a directory, or of a single-file program.
fn files(target: &Target) -> Vec<PathBuf> {
    let directory = target.src_path.parent().expect("a file is in a directory");
    if directory.ends_with("bin") || (target.is_bin() && directory.join("lib.rs").exists()) {
        vec![target.src_path.clone().into()]
    } else {
        sources(directory.as_ref())
    }
}

/// Whether a doc comment in `source` has a fenced block that rustdoc would compile.
fn has_doctest(source: &str) -> bool {
    let lines = source.lines().map(str::trim_start);
    let docs = lines.filter_map(|line| line.strip_prefix("///").or(line.strip_prefix("//!")));
    let mut opening_fences = docs.filter_map(|line| line.trim().strip_prefix("```")).step_by(2);
    opening_fences.any(|kind| ["", "rust", "no_run", "should_panic", "compile_fail"].contains(&kind))
}

/// `test = false` and `doctest = false` save build time, but would silently drop a test that is added later.
#[test]
fn no_test_is_in_a_target_that_does_not_run_it() {
    assert!(has_doctest("/// ```\n/// ```") && !has_doctest("//! ```text\n//! ```"));
    for target in packages().flat_map(targets) {
        for file in files(target) {
            let (source, file) = (read(&file), file.display());
            assert!(
                target.test || !source.contains("#[cfg(test)]"),
                "{file} has tests: remove `test = false`"
            );
            let drops_doctests = target.is_lib() && !target.doctest;
            assert!(
                !(drops_doctests && has_doctest(&source)),
                "{file} has a doctest: remove `doctest = false`"
            );
        }
    }
}

#[test]
fn only_the_feature_planted_bugs_enables_failpoints() {
    for package in packages() {
        for (feature, enables) in &package.features {
            let plants = enables.iter().any(|other| other.contains("planted"));
            let allowed =
                matches!(package.name.as_str(), "sandkeeper" | "sandkeeper-daemons" | "cluster-tests")
                    && feature == "planted-bugs";
            assert!(!plants || allowed, "the feature {feature} of {} enables failpoints", package.name);
        }
        for dependency in package.dependencies.iter().filter(|found| found.name == "sandkeeper-failpoints") {
            assert!(dependency.features.is_empty(), "{} enables failpoints in every build", package.name);
        }
    }
    assert_eq!(package("sandkeeper").features["planted-bugs"], ["sandkeeper-daemons/planted-bugs"]);
    assert_eq!(package("sandkeeper-daemons").features["planted-bugs"], ["sandkeeper-failpoints/planted"]);
    let library = read(&directory(package("sandkeeper-failpoints")).join("src/lib.rs"));
    let guard = "#[cfg(all(feature = \"planted\", not(debug_assertions)))]\ncompile_error!";
    assert!(library.contains(guard), "a release build with failpoints must not compile");
}
