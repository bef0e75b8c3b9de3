//! A guest that counts both in its memory and on its home, and notices if the two differ.

use cluster_tests::{Cluster, by_name, eventually};
use sandkeeper_client::v1;

/// Direct I/O bypasses the guest's page cache, which is part of the saved memory.
pub const COUNTER: &str = r#"
process=$(cat /proc/sys/kernel/random/uuid) file=/home/agent/count mismatch=
on_disk() { dd if=$file bs=4096 count=1 iflag=direct 2> /dev/null | head -n 1; }
n=$(on_disk)
while :; do
    n=$((n + 1))
    echo $n | dd of=$file bs=4096 conv=sync,notrunc,fsync oflag=direct 2> /dev/null
    echo "$process $n $mismatch" > /tmp/next && mv /tmp/next /tmp/state
    sleep 0.3
    found=$(on_disk)
    [ "$found" = $n ] || mismatch="memory $n, disk $found"
done"#;

/// The state of a [`COUNTER`].
#[derive(Clone, Debug, Default)]
pub struct Count {
    /// A random value that the process chose when it started.
    pub process: String,
    pub value: u64,
}

/// Waits until the counter of a running sandbox has compared its memory with its disk, and checks the result.
pub async fn count(cluster: &Cluster, name: &str) -> Count {
    let script = "state() { cat /tmp/state 2> /dev/null; }; \
                  for i in 1 2; do old=$(state); while [ \"$(state)\" = \"$old\" ]; do sleep 0.1; done; done; state";
    let state = cluster.cli(&format!("exec {name} -- {script}")).await;
    let [process, value] = state.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("the memory of {name} does not match its disk: {state}");
    };
    Count { process: process.to_owned(), value: value.parse().unwrap() }
}

/// Asserts that the process which had reached `before` has continued.
pub async fn assert_continues(cluster: &Cluster, name: &str, before: &Count) -> Count {
    let after = count(cluster, name).await;
    assert!(
        after.process == before.process && after.value > before.value,
        "{name}: {before:?}, then {after:?}"
    );
    after
}

pub async fn sandbox(cluster: &Cluster, name: &str) -> v1::Sandbox {
    let found = cluster.client().get(by_name(name), v1::ReadOptions::default()).await;
    found.unwrap().sandbox.unwrap()
}

/// Waits until a volume's final checkpoint is recorded.
pub async fn until_unpinned(cluster: &Cluster, name: &str) {
    let (client, target) =
        (cluster.client(), v1::VolumeRef { namespace: "default".into(), name: name.into() });
    eventually(&format!("volume {name} is unpinned"), || async {
        let volume =
            client.get_volume(target.clone(), v1::ReadOptions::default()).await.unwrap().volume.unwrap();
        if volume.pinned { Err(format!("{volume:?}")) } else { Ok(()) }
    })
    .await;
}
