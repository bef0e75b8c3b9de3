//! The binaries of earlier releases.

use std::env;
use std::path::PathBuf;

use cluster_tests::scripts::{image_cache, printed_path, script};

/// A release, and the newest cluster version that it supports.
#[derive(Clone, Copy, PartialEq)]
pub struct Release {
    pub commit: &'static str,
    pub cluster_version: u64,
}

pub const FIRST: Release = Release { commit: "9d66995", cluster_version: 3 };
/// The first release that has volumes.
pub const SECOND: Release = Release { commit: "6800da9c", cluster_version: 10 };
/// Release 0.2.0.
pub const THIRD: Release = Release { commit: "f2a14374", cluster_version: 16 };
/// Release 0.3.0.
pub const FOURTH: Release = Release { commit: "cf1b3b5d", cluster_version: 17 };
/// Release 0.4.0.
pub const FIFTH: Release = Release { commit: "4417dbac", cluster_version: 18 };

/// Names an existing binary of the release under test, which is then not built.
const BINARY: &str = "SANDKEEPER_TEST_RELEASED_BINARY";

impl Release {
    /// The first call builds the binary from git history.
    pub fn binary(self) -> PathBuf {
        let build =
            || printed_path(script("cluster-tests/fixtures/release.sh").arg(image_cache()).arg(self.commit));
        env::var_os(BINARY).map_or_else(build, PathBuf::from)
    }
}
