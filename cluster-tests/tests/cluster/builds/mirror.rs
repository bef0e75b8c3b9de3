//! An apt and pip mirror in a network namespace beside the test's own.

use std::process::Command;

use cluster_tests::{ClusterOptions, eventually};

use super::harness::{options, run};
use crate::conformance::network::{ALLOWED, World, page};

/// Writes a flat apt repository with a package for each argument, and a package index with one wheel.
const FILL: &str = r#"
    umask 022
    mkdir -p apt simple/greeting wheel/greeting-1.0.dist-info
    for name; do
        mkdir -p $name/DEBIAN $name/usr/bin
        printf '#!/bin/sh\necho %s from apt\n' $name >$name/usr/bin/$name
        chmod +x $name/usr/bin/$name
        printf 'Package: %s\nVersion: 1\nArchitecture: all\nMaintainer: test\nDescription: test\n' $name >$name/DEBIAN/control
        dpkg-deb --build $name apt/$name.deb >/dev/null
        cat $name/DEBIAN/control
        printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' $name.deb $(stat -c%s apt/$name.deb) $(sha256sum <apt/$name.deb | cut -c-64)
    done >apt/Packages
    cd wheel
    echo 'print("greeting from pip")' >greeting.py
    printf 'Metadata-Version: 2.1\nName: greeting\nVersion: 1.0\n' >greeting-1.0.dist-info/METADATA
    printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n' >greeting-1.0.dist-info/WHEEL
    : >greeting-1.0.dist-info/RECORD
    wheel=greeting-1.0-py3-none-any.whl
    python3 -m zipfile -c ../simple/greeting/$wheel *
    echo "<!DOCTYPE html><a href=\"$wheel\">$wheel</a>" >../simple/greeting/index.html"#;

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
