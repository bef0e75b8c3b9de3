//! The cluster under test.

use std::ops::Deref;

use cluster_tests::{Cluster, by_name, eventually};
use sandkeeper_client::v1;
use test_containerd::BUSYBOX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Runtime {
    Process,
    Container,
    Gvisor,
    Qemu,
}

/// A cluster with one agent.
pub struct Subject<'a> {
    pub cluster: &'a mut Cluster,
    pub runtime: Runtime,
}

impl Deref for Subject<'_> {
    type Target = Cluster;

    fn deref(&self) -> &Cluster {
        self.cluster
    }
}

impl Subject<'_> {
    /// The flags that every sandbox has.
    pub fn flags(&self) -> String {
        let image =
            if self.runtime == Runtime::Process { String::new() } else { format!("--image {BUSYBOX}") };
        let class = if self.runtime == Runtime::Gvisor { "--runtime-class gvisor" } else { "" };
        format!("{image} {class} --memory 192MiB")
    }

    /// Creates a sandbox on the bridge network, and waits until it is running.
    pub async fn create(&self, name: &str, flags: &str, script: &str) {
        self.cli(&format!("create {name} {} --network bridge {flags} -- {script}", self.flags())).await;
        self.reaches(name, v1::Phase::Running).await;
    }

    pub async fn get(&self, name: &str) -> v1::Sandbox {
        self.client().get(by_name(name), v1::ReadOptions::default()).await.unwrap().sandbox.unwrap()
    }

    /// Waits for a phase. An unexpected FAILED fails the test at once.
    pub async fn reaches(&self, name: &str, phase: v1::Phase) -> v1::Sandbox {
        eventually(&format!("{name} is {}", phase.as_str_name()), || async {
            let sandbox = self.get(name).await;
            assert!(sandbox.phase() != v1::Phase::Failed || phase == v1::Phase::Failed, "{sandbox:#?}");
            if sandbox.phase() == phase { Ok(sandbox) } else { Err(format!("{sandbox:?}")) }
        })
        .await
    }

    /// Runs a script that must succeed, and returns its output without the last line break.
    pub async fn exec(&self, name: &str, script: &str) -> String {
        self.cli(&format!("exec {name} -- {script}")).await.trim_end().to_owned()
    }
}
