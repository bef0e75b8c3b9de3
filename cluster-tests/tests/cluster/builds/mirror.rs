//! An apt and pip mirror in a network namespace beside the test's own.

use std::process::Command;

use cluster_tests::scripts::run;
use cluster_tests::{ClusterOptions, eventually};

use super::harness::options;
use crate::conformance::network::{ALLOWED, World, page};

const FILL: &str = include_str!("fill-mirror.sh");

/// The mirror. Dropping it stops it.
pub struct Mirror {
    _world: World,
    /// The line for `sources.list`.
    pub apt_source: String,
    /// The URL of the package index. pip must trust the host [`ALLOWED`], because it has no TLS.
    pub pip_index: String,
}

impl Mirror {
    /// Serves the wheel `greeting`, and these Debian packages. Each has a program of its name that prints "NAME from
    /// apt". Call this inside `alone`.
    pub async fn start(packages: &[&str]) -> Self {
        let world = World::start();
        run(Command::new("sh").args(["-ec", FILL, "fill"]).args(packages).current_dir(world.pages()));
        eventually("the mirror responds", || async {
            page(&format!("{ALLOWED}:80"), "/").await.map_err(|error| error.to_string())
        })
        .await;
        Self {
            _world: world,
            apt_source: format!("deb [trusted=yes] http://{ALLOWED}/apt ./"),
            pip_index: format!("http://{ALLOWED}/simple"),
        }
    }

    /// Like [`options`], with egress to the mirror.
    pub fn options(nodes: usize, agents: usize) -> ClusterOptions {
        let mut options = options(nodes, agents);
        options.agent_flags.extend(World::agent_flags());
        options
    }
}
